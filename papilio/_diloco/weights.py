"""The outer weights, and the arithmetic between them and this member's own parameters."""

import enum
import itertools
import math
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from papilio._diloco.host_memory import HostArray, transfer_buffer
from papilio._state import subclasses
from papilio._state.checksum import checksum

# Both bound the temporary memory, in elements. The second is for copies to and from a GPU.
_SLICE, _PART = 1 << 18, 1 << 22


class _Holds(enum.Enum):
    """What the buffer holds between two rounds."""

    NOTHING = enum.auto()
    PARAMETERS = enum.auto()
    CORRECTION = enum.auto()


def _is_copy(value: object, parameter: torch.Tensor) -> bool:
    """A parameter with few different values might equal a moment by chance."""
    if not isinstance(value, torch.Tensor) or value.is_sparse or value.shape != parameter.shape:
        return False
    if subclasses.is_wrapper(value):  # a quantized moment only appears to have a wide dtype
        return False
    if value.element_size() <= parameter.element_size():  # an average or an initial value
        return False
    pairs = ((value.flatten()[:16], parameter.flatten()[:16]), (value, parameter))
    return all(torch.equal(a.to(b), b) for a, b in pairs) and len(pairs[0][1].unique()) > 8


class OuterWeights:
    """The training thread uses the parameters, and the rounds' thread changes the outer weights.

    They take turns with ``buffer``, which carries the parameters to a round and their correction
    back. The member's unsent progress is its parameters, with that correction, minus the base.
    """

    def __init__(
        self,
        parameters: list[torch.Tensor],
        with_momentum: bool,
        optimizers: Sequence = (),
        shared: bool = False,
    ) -> None:
        """With ``shared``, other ranks of this host hold the same weights."""
        self._optimizers = optimizers
        self.master_keys: set = set()  # under which their states hold copies of the parameters
        self.parameters = parameters
        dtypes = {parameter.dtype for parameter in parameters}
        wide = torch.float64 if torch.float64 in dtypes else torch.float32
        size = sum(parameter.numel() for parameter in parameters)
        self._gpus = sorted({p.device for p in parameters if p.is_cuda}, key=lambda gpu: gpu.index)
        self._flat = HostArray(size, wide, shared)
        self._momentum = [HostArray(size, wide, shared)] if with_momentum else []
        self._base = HostArray(size, dtypes.pop() if len(dtypes) == 1 else wide, shared)
        self.buffer = transfer_buffer(size, wide, next(iter(self._gpus), None))
        self.momentum = self._momentum[0].tensor if with_momentum else None
        self.outer = self._views(self._flat.tensor)
        self._holds = _Holds.NOTHING
        self._copies: list[tuple[torch.device, torch.cuda.Event]] = []  # of the buffer, under way
        self.lock = threading.Lock()  # held while a round changes the outer weights
        self.capture()

    def _views(self, flat: torch.Tensor) -> list[torch.Tensor]:
        parts = flat.split([parameter.numel() for parameter in self.parameters])
        return [part.view(p.shape) for part, p in zip(parts, self.parameters, strict=True)]

    def _each(self, *written: HostArray) -> Iterator[tuple[torch.Tensor, slice]]:
        """Yields the parameters in parts, with their places in the flat arrays."""
        start = 0
        for parameter in self.parameters:
            whole = torch.atleast_1d(parameter.detach())
            part = _PART if whole.is_cuda else _SLICE
            for own in whole.split(max(1, part * len(whole) // max(1, whole.numel()))):
                place = slice(start, start := start + own.numel())
                yield own, place
                for array in written:
                    array.share(place)

    def _update_masters(self) -> None:
        """Master weights in an optimizer's state follow, or its next step would undo a change."""
        for parameter, key, value in self._optimizer_states():
            if key in self.master_keys and torch.is_tensor(value):
                value.detach().copy_(parameter.detach())

    def _find_masters(self) -> None:
        for parameter, key, value in self._optimizer_states():
            if key not in self.master_keys and _is_copy(value, parameter.detach()):
                self.master_keys.add(key)

    def _optimizer_states(self) -> Iterator[tuple[torch.Tensor, object, Any]]:
        for parameter, optimizer in itertools.product(self.parameters, self._optimizers):
            for key, value in optimizer.state.get(parameter, {}).items():
                yield parameter, key, value

    def digest(self) -> int:
        return checksum(array.tensor for array in (self._flat, *self._momentum))

    # On the training thread.

    def capture(self, only_changes: bool = False) -> None:
        """The parameters become the outer weights, which may have had more digits."""
        base, self._holds = self._base.tensor, _Holds.NOTHING
        for own, place in self._each(self._base, self._flat):
            values = own.cpu().reshape(-1).to(base.dtype)
            if not (only_changes and torch.equal(values, base[place])):
                self._flat.tensor[place] = base[place].copy_(values)
        self.expected_digest = self.digest()

    def on_loaded(self) -> None:
        """The outer weights and the momentum have been overwritten."""
        for array in (self._flat, *self._momentum):
            array.share(slice(0, len(array.tensor)))
        self.expected_digest = self.digest()

    def reset(self) -> None:
        """Discards the unsent progress."""
        self._find_masters()
        base, self._holds = self._base.tensor, _Holds.NOTHING
        for own, place in self._each(self._base):
            base[place] = self._flat.tensor[place].to(own.dtype)
            own.copy_(base[place].view(own.shape))
        self._update_masters()

    def stage(self) -> None:
        """Starts to copy the parameters into the buffer. Call ``merge()`` first."""
        for own, place in self._each():
            values = own.to(self.buffer.dtype) if own.is_cuda else own
            self.buffer[place].view(own.shape).copy_(values, non_blocking=own.is_cuda)
        self._mark_copies(_Holds.PARAMETERS)

    def merge(self) -> None:
        """The parameters become the outer weights plus the unsent progress."""
        if self._holds is _Holds.CORRECTION:
            self._find_masters()
            for own, place in self._each():
                own.add_(
                    self.buffer[place].view(own.shape).to(own.device, non_blocking=own.is_cuda)
                )
            self._update_masters()
            self._mark_copies(_Holds.NOTHING)

    def _mark_copies(self, holds: _Holds) -> None:
        self._holds = holds
        self._copies = [(gpu, torch.cuda.Event(blocking=True)) for gpu in self._gpus]
        for gpu, event in self._copies:
            event.record(torch.cuda.current_stream(gpu))

    # On the rounds' thread.

    def begin_round(self) -> None:
        """Leaves the staged progress in the buffer, if there is any."""
        for gpu, event in self._copies:
            torch.cuda.set_device(gpu)  # a new thread would create a context on GPU 0
            event.synchronize()
        holds, self._holds, self._copies = self._holds, _Holds.NOTHING, []
        if holds is _Holds.NOTHING:
            return
        for own, place in self._each(self._base):
            buffer, base = self.buffer[place], self._base.tensor[place]
            if holds is _Holds.PARAMETERS:
                progress = buffer - base
                base.copy_(buffer)
                buffer.copy_(progress)
            else:  # this member has not merged the last round, so the next correction covers both
                base.copy_((self._flat.tensor[place] - buffer).to(own.dtype))

    def end_round(self) -> None:
        """Leaves the correction in the buffer."""
        for own, place in self._each(self._base):
            outer, base = self._flat.tensor[place], self._base.tensor[place]
            torch.sub(outer, base, out=self.buffer[place])
            base.copy_(outer.to(own.dtype))
        self._holds = _Holds.CORRECTION

    # NumPy rounds each operation separately, so all processors get the same bits, which torch's
    # optimizers do not promise.

    def _slices(self) -> Iterator[slice]:
        size = len(self.buffer)
        return (slice(at, min(at + _SLICE, size)) for at in range(0, size, _SLICE))

    def norm(self) -> float:
        """Of the buffer. It is inf if and only if the buffer is not finite."""
        values = self.buffer.numpy()
        total = sum(np.square(values[part], dtype=np.float64).sum() for part in self._slices())
        return math.sqrt(total) if math.isfinite(total) else math.inf

    def scale(self, factor: float, start: int = 0, stop: int | None = None) -> None:
        values = self.buffer.numpy()[start:stop]
        if factor == 0:
            values.fill(0)  # a product would keep NaNs
        else:
            values *= values.dtype.type(factor)

    def normalize(self, chunks: list, factors: Mapping[int, float]) -> None:
        """Turns the average of the scaled buffers into the weighted mean of their contributors."""
        for chunk in chunks:
            total = math.fsum(factors.get(rank, 0) for rank in chunk.contributors)
            self.scale(chunk.weight / total if total else 0, chunk.start, chunk.stop)

    def step(self, rate: float, momentum: float) -> None:
        """Applies the mean in the buffer with Nesterov's momentum."""
        number = self.buffer.numpy().dtype.type
        with self.lock:
            for part in self._slices():
                update = self.buffer.numpy()[part]
                if self.momentum is not None:
                    velocity = self.momentum.numpy()[part]
                    velocity *= number(momentum)
                    velocity += update
                    update += number(momentum) * velocity
                self._flat.tensor.numpy()[part] += number(rate) * update
                for array in (self._flat, *self._momentum):
                    array.share(part)
        self.expected_digest = self.digest()
