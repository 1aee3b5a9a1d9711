"""The outer weights, and the arithmetic between them and this member's own parameters."""

import bisect
import enum
import math
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, TypeVar

import numpy as np
import torch

from papilio import _native
from papilio._diloco.model import parallel
from papilio._diloco.model.coding import Coding, root_of
from papilio._diloco.model.host_memory import HostArray, transfer_buffer
from papilio._diloco.model.member_tensors import MemberTensors
from papilio._diloco.model.own_parameters import OwnParameters, Part
from papilio._diloco.model.parameter_array import ParameterArray
from papilio._diloco.records import Momentum, Step
from papilio._reports import Chunk

_DIGESTS = 1 << 32  # the digests of parts add up, modulo this number
_Result = TypeVar("_Result")


class _Holds(enum.Enum):
    """What the buffer holds."""

    NOTHING = enum.auto()
    PARAMETERS = enum.auto()
    CORRECTION = enum.auto()


class _Slice(NamedTuple):
    """The same elements of all arrays, which belong to parameters of one dtype."""

    buffer: torch.Tensor
    base: torch.Tensor
    outer: torch.Tensor
    momentum: torch.Tensor | None
    start: int


class _Scales:
    """The factors that turn an average of scaled buffers into the weighted mean of each chunk."""

    def __init__(self, chunks: Sequence[Chunk], factors: Mapping[int, float]) -> None:
        self._chunks = chunks
        totals = (math.fsum(factors.get(rank, 0) for rank in c.contributors) for c in chunks)
        pairs = zip(chunks, totals, strict=True)
        self._scales = [chunk.weight / total if total else 0.0 for chunk, total in pairs]

    def within(self, place: slice) -> Iterator[tuple[slice, float]]:
        first = bisect.bisect_right(self._chunks, place.start, key=lambda chunk: chunk.stop)
        end = bisect.bisect_left(self._chunks, place.stop, key=lambda chunk: chunk.start)
        for chunk, scale in zip(self._chunks[first:end], self._scales[first:end], strict=True):
            yield slice(max(chunk.start, place.start), min(chunk.stop, place.stop)), scale


class OuterWeights:
    """The training thread uses the parameters, and the rounds' thread changes the outer weights.

    They take turns with ``buffer``, which carries the parameters to a round and their correction
    back. The member's unsent progress is its parameters, with that correction, minus the base.
    Members train from the outer weights plus the look-ahead, if the momentum is of that kind.
    """

    def __init__(
        self,
        parameters: list[torch.Tensor],
        kind: Momentum,
        optimizers: Sequence = (),
        shared: bool = False,
        member: MemberTensors | None = None,
    ) -> None:
        """With ``shared``, other ranks of this host hold the same weights."""
        self._kernels = _native.load()
        self.own = OwnParameters(parameters, optimizers, member)
        self.master_keys = self.own.master_keys
        self.parameters = parameters
        self.kind = kind
        dtypes = {parameter.dtype for parameter in parameters}
        wide = torch.float64 if torch.float64 in dtypes else torch.float32
        size = sum(parameter.numel() for parameter in parameters)
        self._gpus = sorted({p.device for p in parameters if p.is_cuda}, key=lambda gpu: gpu.index)
        self._state = [HostArray(size, wide, shared) for _ in range(1 + (kind != Momentum.NONE))]
        self._flat = self._state[0].tensor
        self.momentum = None if kind == Momentum.NONE else self._state[1].tensor
        self._ahead = self.momentum if kind == Momentum.LOOK_AHEAD else None
        self._base = ParameterArray(parameters, shared)
        self.buffer = transfer_buffer(size, wide, next(iter(self._gpus), None))
        self.outer = self.views(self._flat)
        self.values = self.buffer.numpy()
        self._shared = shared
        self._raw = self.coding("raw", travels=False)
        self._holds = _Holds.NOTHING
        self._copies: list[tuple[torch.device, torch.cuda.Event]] = []  # of the buffer, under way
        self.lock = threading.Lock()  # held while a round changes the outer weights
        self.capture()

    def views(self, flat: torch.Tensor) -> list[torch.Tensor]:
        """Of an array like the buffer, in the shapes of the parameters."""
        parts = flat.split([parameter.numel() for parameter in self.parameters])
        return [part.view(p.shape) for part, p in zip(parts, self.parameters, strict=True)]

    def coding(self, codec: str, travels: bool = True) -> Coding:
        return Coding(len(self.values), self.values.dtype, codec, travels)

    def _slices(self, place: slice) -> Iterator[_Slice]:
        for within, parameter in self._base.runs_within(place):
            momentum = None if self.momentum is None else self.momentum[within]
            base = self._base.at(within, parameter)
            yield _Slice(self.buffer[within], base, self._flat[within], momentum, within.start)

    def _pass(
        self, work: Callable[[int], _Result], coding: Coding, steps: bool = False
    ) -> Iterator[_Result]:
        """Calls ``work`` for each part. It may write the base, and with ``steps`` all arrays."""
        results = parallel.in_order(work, range(len(coding.places)))
        for result, place in zip(results, coding.places, strict=True):
            for within, parameter in self._base.runs_within(place) if self._shared else ():
                self._base.share(within, parameter)
            if steps and self._shared:
                self._share_state(place)
            yield result

    def _change_slices(self, change: Callable[[_Slice], float | None]) -> float:
        """Returns the sum of the results."""

        def change_part(index: int) -> float:
            return sum(change(arrays) or 0 for arrays in self._slices(self._raw.places[index]))

        return sum(self._pass(change_part, self._raw))

    def _parts(self, gathers: bool = False) -> Iterator[tuple[Part, torch.Tensor]]:
        """Yields the parts of the parameters with their base, which may be written."""
        for part in self.own.parts(gathers):
            yield part, self._base.at(part.place, part.parameter)
            self._base.share(part.place, part.parameter)

    def _share_state(self, place: slice) -> None:
        for array in self._state:
            array.share(place)

    def start_at(self, place: slice) -> torch.Tensor:
        """The point from which the members train."""
        return self._flat[place] if self._ahead is None else self._flat[place] + self._ahead[place]

    def digest(self) -> int:
        def of_part(place: slice) -> int:
            digest = self._kernels.outer_digest
            return sum(digest(s.outer, s.momentum, s.start) for s in self._slices(place))

        return sum(parallel.in_order(of_part, self._raw.places)) % _DIGESTS

    # On the training thread. The methods that read sharded parameters are collectives.

    def capture(self, only_changes: bool = False) -> None:
        """The parameters become the outer weights, which may have had more digits."""
        self._holds, changed = _Holds.NOTHING, set()
        for part, base in self._parts(gathers=True):
            values = part.values.cpu().reshape(-1)
            if not (only_changes and torch.equal(values, base)):
                self._flat[part.place] = base.copy_(values)
                changed.add(id(part.parameter))
            self._state[0].share(part.place)
        if self._ahead is not None:
            # The momentum belongs to other weights, or would move frozen ones.
            for parameter, ahead in zip(self.parameters, self.views(self._ahead), strict=True):
                if (id(parameter) in changed or not parameter.requires_grad) and ahead.any():
                    ahead.zero_()
        self.expected_digest = self.digest()

    def on_loaded(self) -> None:
        """The outer weights and the momentum have been overwritten."""
        self._share_state(slice(0, len(self._flat)))
        self.expected_digest = self.digest()

    def reset(self, trains: bool = False, of_buffer: float = 0.0) -> None:
        """Discards the unsent progress. Only a member that ``trains`` on gets the look-ahead.

        The parameters also get this multiple of the buffer, which does not count as progress.
        """
        self.own.find_masters()
        self._holds = _Holds.NOTHING
        for part, base in self._parts():
            start = self.start_at(part.place) if trains else self._flat[part.place]
            base.copy_(start + of_buffer * self.buffer[part.place] if of_buffer else start)
            part.values.copy_(part.select(base))
        self.own.update_masters()

    def look_ahead(self) -> None:
        """Call it when the parameters equal the outer weights, and training continues."""
        if self._ahead is not None and self._ahead.any():
            self.reset(trains=True)

    def stage(self) -> None:
        """Starts to copy the parameters into the buffer. Call ``merge()`` first."""
        waits = bool(self._gpus)  # FSDP gathers on a GPU, also if it keeps the parameters here
        for part in self.own.parts(gathers=True, compares=True):
            own = part.values
            values = own.to(self.buffer.dtype) if own.is_cuda else own
            part.select(self.buffer[part.place]).copy_(values, non_blocking=own.is_cuda and waits)
        self._mark_copies(_Holds.PARAMETERS)

    def merge(self) -> None:
        """The parameters become the point from which all train, plus the unsent progress."""
        if self._holds is _Holds.CORRECTION:
            self.own.find_masters()
            for part in self.own.parts():
                own, correction = part.values, part.select(self.buffer[part.place])
                own.add_(correction.to(own.device, non_blocking=own.is_cuda))
            self.own.update_masters()
            self._mark_copies(_Holds.NOTHING)

    def _mark_copies(self, holds: _Holds) -> None:
        self._holds = holds
        self._copies = [(gpu, torch.cuda.Event(blocking=True)) for gpu in self._gpus]
        for gpu, event in self._copies:
            event.record(torch.cuda.current_stream(gpu))

    # On the rounds' thread, except when an audited miner encodes its update. The kernels give the
    # same bits on all processors, which torch's optimizers do not promise.

    def _take_buffer(self) -> _Holds:
        for gpu, event in self._copies:
            with torch.cuda.device(gpu):  # a new thread would create a context on GPU 0
                event.synchronize()
        holds = self._holds
        self._holds = _Holds.NOTHING
        self._copies = []
        return holds

    def _take_progress(self, arrays: _Slice) -> float:
        return self._kernels.take_progress(arrays.buffer, arrays.base)

    def _undo_correction(self, arrays: _Slice) -> None:
        start = self.start_at(slice(arrays.start, arrays.start + len(arrays.buffer)))
        arrays.base.copy_(start - arrays.buffer)

    def begin_round(self) -> float:
        """Leaves the staged progress in the buffer, if there is any, and returns its norm.

        The norm is inf if and only if one of the values is not finite.
        """
        holds = self._take_buffer()
        if holds is _Holds.PARAMETERS:
            return root_of(self._change_slices(self._take_progress))
        if holds is _Holds.CORRECTION:
            # This member has not merged the last round, so the next correction covers both.
            self._change_slices(self._undo_correction)
        return 0.0

    def take_progress(
        self, coding: Coding, use: Callable[[slice, np.ndarray], _Result]
    ) -> Iterator[_Result]:
        """Does the work of ``begin_round()`` after ``stage()``, and hands over each part while it
        is in the cache."""
        holds = self._take_buffer()
        assert holds is _Holds.PARAMETERS

        def take(index: int) -> _Result:
            place = coding.places[index]
            for arrays in self._slices(place):
                self._take_progress(arrays)
            return use(place, self.values[place])

        return self._pass(take, coding)

    def scale(self, factor: float) -> None:
        def scale_part(place: slice) -> None:
            self._kernels.scale_buffer(self.buffer[place], factor)

        parallel.each(scale_part, self._raw.places if factor != 1 else [])

    def norm_of_mean(self, chunks: list[Chunk], factors: Mapping[int, float]) -> float:
        """The buffer holds the average of the members' progress, each times its factor."""
        scales = _Scales(chunks, factors)

        def squares_of(place: slice) -> float:
            parts = [(self.values[within], by) for within, by in scales.within(place) if by]
            return sum(by * by * self._raw.format.squares(part, len(part)) for part, by in parts)

        return root_of(sum(parallel.in_order(squares_of, self._raw.places)))

    def step(
        self,
        step: Step,
        chunks: list[Chunk],
        factors: Mapping[int, float],
        coding: Coding | None = None,
        fill: Callable[[int, np.ndarray], None] | None = None,
    ) -> None:
        """Applies that mean, and leaves the correction in the buffer.

        ``fill`` may first overwrite each part of the ``coding`` in the buffer.
        """
        scales = _Scales(chunks, factors)
        coding = coding or self._raw
        looks_ahead = self._ahead is not None

        def apply(index: int) -> int:
            place = coding.places[index]
            if fill:
                fill(index, self.values[place])
            for within, scale in scales.within(place):
                if scale != 1:
                    self._kernels.scale_buffer(self.buffer[within], scale)
            apply_mean = self._kernels.apply_mean
            return sum(apply_mean(*arrays, looks_ahead, *step) for arrays in self._slices(place))

        with self.lock:
            self.expected_digest = sum(self._pass(apply, coding, steps=True)) % _DIGESTS
        self._holds = _Holds.CORRECTION

    def end_round(self) -> None:
        """Leaves the correction in the buffer, also if the round had no step."""

        def leave_correction(arrays: _Slice) -> None:
            ahead = None if self._ahead is None else arrays.momentum
            self._kernels.leave_correction(arrays.buffer, arrays.base, arrays.outer, ahead)

        if self._holds is not _Holds.CORRECTION:
            self._change_slices(leave_correction)
        self._holds = _Holds.CORRECTION
