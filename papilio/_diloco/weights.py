"""The outer weights, and the arithmetic between them and this member's own parameters."""

import math
import threading
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import torch

from papilio._elastic.snapshot import checksum

_SLICE = 1 << 18  # elements, which bounds the temporary memory


def _is_copy(value: object, parameter: torch.Tensor) -> bool:
    """A parameter with few different values might equal a moment by chance."""
    if not isinstance(value, torch.Tensor) or value.is_sparse or value.shape != parameter.shape:
        return False
    if value.element_size() <= parameter.element_size():  # an average or an initial value
        return False
    pairs = ((value.flatten()[:16], parameter.flatten()[:16]), (value, parameter))
    return all(torch.equal(a.to(b), b) for a, b in pairs) and len(pairs[0][1].unique()) > 8


class OuterWeights:
    """The training thread uses the parameters, and the rounds' thread changes the outer weights.

    They take turns with ``buffer``. The member's unsent progress is its parameters minus ``_base``.
    """

    def __init__(
        self, parameters: list[torch.Tensor], with_momentum: bool, optimizers: Sequence = ()
    ) -> None:
        self._optimizers = optimizers
        self.master_keys: set = set()  # under which their states hold copies of the parameters
        self.parameters = parameters
        wide = any(parameter.dtype == torch.float64 for parameter in parameters)
        size = sum(parameter.numel() for parameter in parameters)
        self._flat = torch.empty(size, dtype=torch.float64 if wide else torch.float32, device="cpu")
        self.buffer = torch.empty_like(self._flat)
        self.momentum = torch.zeros_like(self._flat) if with_momentum else None
        self.outer = self._views(self._flat)
        self._base = [torch.empty(p.shape, dtype=p.dtype, device="cpu") for p in parameters]
        self.lock = threading.Lock()  # held while a round changes the outer weights
        self.capture()

    def _views(self, flat: torch.Tensor) -> list[torch.Tensor]:
        parts = flat.split([parameter.numel() for parameter in self.parameters])
        return [part.view(p.shape) for part, p in zip(parts, self.parameters, strict=True)]

    def _each(self) -> Iterator[tuple[torch.Tensor, ...]]:
        own = [parameter.detach() for parameter in self.parameters]
        return zip(own, self._base, self.outer, self._views(self.buffer), strict=True)

    def _each_to_change(self) -> Iterator[tuple[torch.Tensor, ...]]:
        """Master weights in an optimizer's state follow, or its next step would undo the change."""
        for parameter, (own, *others) in zip(self.parameters, self._each(), strict=True):
            states = (optimizer.state.get(parameter, {}) for optimizer in self._optimizers)
            values = [item for state in states for item in state.items()]
            known = self.master_keys
            known |= {key for key, one in values if key not in known and _is_copy(one, own)}
            yield own, *others
            for master in (one for key, one in values if key in known and torch.is_tensor(one)):
                master.detach().copy_(own)

    def digest(self) -> int:
        return checksum([self._flat] if self.momentum is None else [self._flat, self.momentum])

    # On the training thread.

    def capture(self, only_changes: bool = False) -> None:
        """The parameters become the outer weights, which may have had more digits."""
        for own, base, outer, _ in self._each():
            if not (only_changes and torch.equal(own.cpu(), base)):
                outer.copy_(base.copy_(own))
        self.expected_digest = self.digest()

    def reset(self) -> None:
        """Discards the unsent progress."""
        for own, base, outer, _ in self._each_to_change():
            own.copy_(base.copy_(outer))

    def stage(self) -> None:
        """Moves the unsent progress into the buffer."""
        for own, base, _, buffer in self._each():
            buffer.copy_(own).sub_(base)
            base.copy_(own)

    def merge(self) -> None:
        """The parameters become the outer weights plus the unsent progress."""
        for own, base, outer, buffer in self._each_to_change():
            own.copy_(buffer.copy_(own).sub_(base).add_(outer))
            base.copy_(outer)

    # On the rounds' thread. NumPy rounds each operation separately, so all processors get the same
    # bits, which torch's optimizers do not promise. It also leaves torch's thread pool alone.

    def _slices(self) -> Iterator[slice]:
        return (slice(at, at + _SLICE) for at in range(0, len(self.buffer), _SLICE))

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
                self._flat.numpy()[part] += number(rate) * update
        self.expected_digest = self.digest()
