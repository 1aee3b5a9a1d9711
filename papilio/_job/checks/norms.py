"""The norm of many gradients. On a GPU, it takes few launches and never waits for the device."""

import collections
import math
from collections.abc import Iterable
from typing import NamedTuple

import torch

from papilio._state import dtensors, subclasses

_BATCH_BYTES = 64 << 20  # of gradients that stay in memory until their norms are launched
_SUMS = 13  # in a sketch
_after_backward = torch.autograd.Variable._execution_engine.queue_callback


def _values_of(gradient: torch.Tensor) -> torch.Tensor:
    """Returns an alias. Autograd would copy a gradient that has a second reference."""
    gradient = dtensors.local(gradient)  # the norm of a DTensor would be a collective
    return gradient._values() if gradient.is_sparse else gradient.detach()


def _norm_on_cpu(values: torch.Tensor) -> float:
    if values.dtype == torch.float32 and not torch.is_autocast_enabled("cpu"):
        flat = values.reshape(-1)
        return math.sqrt(flat.dot(flat).item())  # several times faster than vector_norm
    wide = torch.promote_types(values.dtype, torch.float32)
    return torch.linalg.vector_norm(values, dtype=wide).item()


def _norms_on_gpu(tensors: list[torch.Tensor]) -> torch.Tensor:
    """They have one device and one dtype."""
    wide = torch.promote_types(tensors[0].dtype, torch.float32)
    if len(tensors) == 1:
        return torch.linalg.vector_norm(tensors[0], dtype=wide).view(1)
    return torch.stack(torch._foreach_norm(tensors, dtype=wide))


class Norms:
    """Accumulates the norm of the gradients that are added."""

    def __init__(self) -> None:
        self._on_cpu: list[float] = []
        self._launched: list[torch.Tensor] = []  # vectors of norms
        self._batch: dict[object, torch.Tensor] = {}
        self._bytes = 0
        self._task = -1  # the backward pass at whose end the batch is launched

    def add(self, gradient: torch.Tensor, key: object) -> None:
        """The gradient must not change before ``launch()``. ``key`` identifies its parameter."""
        values = _values_of(gradient)
        if values.is_cpu:
            return self._on_cpu.append(_norm_on_cpu(values))
        if key in self._batch:  # autograd is about to add to the earlier one in place
            self.launch()
        self._batch[key] = values
        self._bytes += values.nbytes
        if self._bytes >= _BATCH_BYTES:
            self.launch()

    def launch_after_backward(self) -> None:
        """Call it in a hook. The launch precedes the callback in which DDP writes its averages,
        which may belong to a nested pass of reentrant checkpointing."""
        if self._batch and (task := torch._C._current_graph_task_id()) != self._task:
            self._task = task
            _after_backward(self.launch)

    def launch(self) -> None:
        batch, self._batch, self._bytes = self._batch, {}, 0
        by_kind = collections.defaultdict(list)
        for values in batch.values():
            by_kind[values.device, values.dtype].append(values)
        self._launched += map(_norms_on_gpu, by_kind.values())

    def take(self) -> torch.Tensor | float:
        """The norm since the last call: inf if it is not finite, and -1 without any gradient."""
        self.launch()
        on_cpu, launched, self._on_cpu, self._launched = self._on_cpu, self._launched, [], []
        if not launched:
            total = math.hypot(*on_cpu) if on_cpu else -1.0
            return math.inf if math.isnan(total) else total
        if on_cpu:
            launched.append(launched[0].new_full((1,), math.hypot(*on_cpu), dtype=torch.float64))
        norms = torch.cat([one.to(launched[0].device) for one in launched])
        return torch.linalg.vector_norm(norms, dtype=torch.float64).nan_to_num(math.inf, math.inf)


def norm_of_gradients(parameters: Iterable[torch.Tensor]) -> float:
    norms = Norms()
    for parameter in parameters:
        if parameter.grad is not None:
            norms.add(parameter.grad, id(parameter))
    return max(float(norms.take()), 0.0)


class Sketch(NamedTuple):
    tolerance: float  # the distance that rounding can explain
    sums: list[float]  # their distance estimates the distance of the tensors

    def differs(self, other: "Sketch") -> bool:
        is_far = math.dist(self.sums, other.sums) > min(self.tolerance, other.tolerance)
        return is_far or math.isnan(self.tolerance) != math.isnan(other.tolerance)


def sketch(tensors: Iterable[torch.Tensor], rounding: float = 1e-4) -> Sketch:
    """The tolerance is that share of the norm, and at least four units in the last place."""
    sums, tolerance = torch.zeros(_SUMS, dtype=torch.float64, device="cpu"), 0.0
    for part in (part for tensor in tensors for part in subclasses.plain(tensor.detach())):
        values = (torch.view_as_real(part) if part.is_complex() else part).flatten()
        on_device = values.is_floating_point() and not values.is_cpu  # integers need exact sums
        values = values.float() if on_device else values.cpu().double()
        padded = torch.nn.functional.pad(values, (0, -len(values) % _SUMS))
        sums += padded.view(-1, _SUMS).sum(0).cpu()
        if part.is_floating_point() or part.is_complex():
            error = max(rounding, 4 * torch.finfo(part.dtype).eps) * values.norm().item()
            tolerance = math.hypot(tolerance, error)
    return Sketch(tolerance, sums.tolist())
