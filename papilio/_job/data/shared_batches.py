"""Verifies that the ranks which must share a batch have got the same one."""

import dataclasses
import math
import zlib
from collections.abc import Callable, Sequence
from typing import NamedTuple

from papilio._errors import Diverged
from papilio._state.records import Record

Prints = dict[str, list[float]]  # of a batch's values by path; see samples.fingerprints()
_TOLERANCE = 0.01  # of a norm, because machines may decode or round differently


class Folded(NamedTuple):
    """Stands for the batches of one step."""

    exact: int
    sums: list[float]


def differ(first: Folded, second: Folded) -> bool:
    return first.exact != second.exact or math.dist(first.sums, second.sums) > _TOLERANCE


def _fold(prints: Sequence[list[float]]) -> Folded:
    exact = zlib.crc32(repr([int(values[0]) for values in prints]).encode())
    return Folded(exact, [math.fsum(values[index] for values in prints) for index in (1, 2)])


def _is_different(path: str, group: Sequence[Sequence[Prints]]) -> bool:
    folded = [_fold([batch[path] for batch in step if path in batch]) for step in group]
    return any(differ(folded[0], other) for other in folded[1:])


@dataclasses.dataclass
class SharedBatches(Record):
    """A loader may give the ranks different parts on purpose, such as images only to the first
    stage. Values that differ in the first step are therefore not compared, unless all do."""

    has_compared: bool = False
    ignored: list[str] = dataclasses.field(default_factory=list)

    def fold(self, step: Sequence[Prints]) -> Folded:
        return _fold([batch[path] for batch in step for path in batch if path not in self.ignored])

    def differences(
        self, group: Sequence[Sequence[Prints]], say: Callable[[str], None]
    ) -> list[str]:
        """Takes the batches of each rank of a group. Returns the paths that must not differ."""
        paths = {path for step in group for batch in step for path in batch}
        different = sorted(path for path in paths if _is_different(path, group))
        if not self.has_compared and 0 < len(different) < len(paths):
            self.ignored = sorted({*self.ignored, *different})
            say(f"the ranks in same= differ in {', '.join(different[:3])}, which is not compared")
        return [path for path in different if path not in self.ignored]


def mismatch(ranks: list[int], step: int, paths: list[str]) -> Diverged:
    error = Diverged(
        f"papilio: the ranks {ranks} must share their batch, but at step {step} they differ in "
        f"{paths[0]}, so that step is not applied. Their loaders must give the same samples: skip "
        "no record after a failed read, and draw random numbers from the global generators"
    )
    error.ranks = tuple(ranks)
    error.reason = "corrupt"
    return error
