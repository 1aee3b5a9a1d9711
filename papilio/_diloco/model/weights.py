"""The outer weights, and the arithmetic between them and this member's own parameters."""

import enum
import math
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import torch

from papilio import _native
from papilio._diloco.model.host_memory import HostArray, transfer_buffer
from papilio._diloco.model.member_tensors import MemberTensors
from papilio._diloco.model.own_parameters import OwnParameters, Part
from papilio._diloco.model.parameter_array import ParameterArray
from papilio._diloco.records import Momentum, Step

_SLICE = 1 << 16  # elements, which the checksum finds in the cache after a step


class _Holds(enum.Enum):
    """What the buffer holds."""

    NOTHING = enum.auto()
    PARAMETERS = enum.auto()
    CORRECTION = enum.auto()


class _Slice(NamedTuple):
    """The same elements of all arrays."""

    place: slice
    buffer: torch.Tensor
    base: torch.Tensor
    outer: torch.Tensor
    momentum: torch.Tensor | None


def _norm(squares: float) -> float:
    """It is inf if and only if one of the values is not finite."""
    return math.sqrt(squares) if math.isfinite(squares) else math.inf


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
        self._slices = [
            (self._slice(slice(at, min(at + _SLICE, run.stop)), first), first)
            for run, first in self._base.runs
            for at in range(run.start, run.stop, _SLICE)
        ]
        self._holds = _Holds.NOTHING
        self._copies: list[tuple[torch.device, torch.cuda.Event]] = []  # of the buffer, under way
        self.lock = threading.Lock()  # held while a round changes the outer weights
        self.capture()

    def views(self, flat: torch.Tensor) -> list[torch.Tensor]:
        """Of an array like the buffer, in the shapes of the parameters."""
        parts = flat.split([parameter.numel() for parameter in self.parameters])
        return [part.view(p.shape) for part, p in zip(parts, self.parameters, strict=True)]

    def _slice(self, place: slice, parameter: torch.Tensor) -> _Slice:
        momentum = None if self.momentum is None else self.momentum[place]
        base = self._base.at(place, parameter)
        return _Slice(place, self.buffer[place], base, self._flat[place], momentum)

    def _writing_base(self) -> Iterator[_Slice]:
        for one, parameter in self._slices:
            yield one
            self._base.share(one.place, parameter)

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

    def _checksum(self, one: _Slice, before: int) -> int:
        total = self._kernels.payload_checksum(one.outer, before)
        if one.momentum is None:
            return total
        return self._kernels.payload_checksum(one.momentum, total)

    def digest(self) -> int:
        total = 0
        for one, _ in self._slices:
            total = self._checksum(one, total)
        return total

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

    def reset(self, trains: bool = False) -> None:
        """Discards the unsent progress. Only a member that ``trains`` on gets the look-ahead."""
        self.own.find_masters()
        self._holds = _Holds.NOTHING
        for part, base in self._parts():
            base.copy_(self.start_at(part.place) if trains else self._flat[part.place])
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

    # On the rounds' thread. The kernels give the same bits on all processors, which torch's
    # optimizers do not promise.

    def begin_round(self) -> float:
        """Leaves the staged progress in the buffer, if there is any, and returns its norm."""
        for gpu, event in self._copies:
            torch.cuda.set_device(gpu)  # a new thread would create a context on GPU 0
            event.synchronize()
        holds, self._holds, self._copies = self._holds, _Holds.NOTHING, []
        if holds is _Holds.PARAMETERS:
            take = self._kernels.take_progress
            return _norm(sum(take(one.buffer, one.base) for one in self._writing_base()))
        if holds is _Holds.CORRECTION:
            # This member has not merged the last round, so the next correction covers both.
            for one in self._writing_base():
                one.base.copy_(self.start_at(one.place) - one.buffer)
        return 0.0

    def scale(self, factor: float) -> None:
        if factor != 1:
            self._kernels.scale_buffer(self.buffer, factor)

    def normalize(self, chunks: list, factors: Mapping[int, float]) -> float:
        """Turns the average of the scaled buffers into the weighted mean of their contributors,
        and returns its norm."""
        squares = 0.0
        for chunk in chunks:
            total = math.fsum(factors.get(rank, 0) for rank in chunk.contributors)
            values = self.buffer[chunk.start : chunk.stop]
            squares += self._kernels.scale_buffer(values, chunk.weight / total if total else 0)
        return _norm(squares)

    def step(self, step: Step) -> None:
        """Applies the mean in the buffer, and leaves the correction there."""
        total = 0
        with self.lock:
            for one in self._writing_base():
                self._kernels.apply_mean(*one[1:], self._ahead is not None, *step)
                total = self._checksum(one, total)
                self._share_state(one.place)
        self.expected_digest, self._holds = total, _Holds.CORRECTION

    def end_round(self) -> None:
        """Leaves the correction in the buffer, also if the round had no step."""
        if self._holds is not _Holds.CORRECTION:
            for one in self._writing_base():
                ahead = None if self._ahead is None else one.momentum
                self._kernels.leave_correction(one.buffer, one.base, one.outer, ahead)
        self._holds = _Holds.CORRECTION
