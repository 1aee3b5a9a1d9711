"""Host memory for a copy of some parameters."""

import bisect
import itertools
from collections.abc import Iterator

import torch

from papilio._diloco.model.host_memory import HostArray


class ParameterArray:
    """A value for each element of the parameters, in the dtype of its parameter.

    A place counts the elements of all parameters, and must lie within one of the ``runs``.
    """

    def __init__(self, parameters: list[torch.Tensor], shared: bool) -> None:
        sizes = dict.fromkeys((parameter.dtype for parameter in parameters), 0)
        self._offsets: dict[int, int] = {}  # from a place to its dtype's array, by parameter
        self.runs: list[tuple[slice, torch.Tensor]] = []  # of one dtype, with their first parameter
        start = 0
        for dtype, alike in itertools.groupby(parameters, lambda parameter: parameter.dtype):
            run = list(alike)
            self._offsets |= dict.fromkeys(map(id, run), sizes[dtype] - start)
            size = sum(parameter.numel() for parameter in run)
            self.runs.append((slice(start, start := start + size), run[0]))
            sizes[dtype] += size
        self.arrays = {dtype: HostArray(size, dtype, shared) for dtype, size in sizes.items()}

    def runs_within(self, place: slice) -> Iterator[tuple[slice, torch.Tensor]]:
        """Divides any place into those that lie within one run."""
        first = bisect.bisect_right(self.runs, place.start, key=lambda run: run[0].stop)
        end = bisect.bisect_left(self.runs, place.stop, key=lambda run: run[0].start)
        for run, parameter in self.runs[first:end]:
            yield slice(max(run.start, place.start), min(run.stop, place.stop)), parameter

    def _own(self, place: slice, parameter: torch.Tensor) -> slice:
        offset = self._offsets[id(parameter)]
        return slice(place.start + offset, place.stop + offset)

    def at(self, place: slice, parameter: torch.Tensor) -> torch.Tensor:
        return self.arrays[parameter.dtype].tensor[self._own(place, parameter)]

    def share(self, place: slice, parameter: torch.Tensor) -> None:
        self.arrays[parameter.dtype].share(self._own(place, parameter))
