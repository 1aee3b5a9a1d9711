"""Hooks that see this rank's own gradients before they are accumulated and averaged."""

import math
import time
from collections.abc import Callable, Iterable

import torch
from torch.autograd.graph import get_gradient_edge

from papilio import _native
from papilio._state import dtensors

_after_backward = torch.autograd.Variable._execution_engine.queue_callback


def _norm_of(gradient: torch.Tensor) -> torch.Tensor | float:
    """Stays a tensor on a GPU, where reading it would stall the backward pass."""
    gradient = dtensors.local(gradient)  # the norm of a DTensor would be a collective
    values = gradient._values() if gradient.is_sparse else gradient.detach()
    if values.is_cpu and values.dtype == torch.float32 and not torch.is_autocast_enabled("cpu"):
        flat = values.reshape(-1)
        return math.sqrt(flat.dot(flat).item())  # several times faster than vector_norm
    norm = torch.linalg.vector_norm(values, dtype=torch.promote_types(values.dtype, torch.float32))
    return norm.item() if norm.is_cpu else norm


def _total(norms: list) -> torch.Tensor | float:
    """It is inf if a norm is not finite."""
    total = math.hypot(*(norm for norm in norms if isinstance(norm, float)))
    if not (tensors := [norm for norm in norms if not isinstance(norm, float)]):
        return math.inf if math.isnan(total) else total
    squares = torch.stack([norm.to(tensors[0].device) for norm in tensors]).double().square()
    return (squares.sum() + total * total).sqrt().nan_to_num(math.inf, math.inf)


def norm_of_gradients(parameters: Iterable[torch.Tensor]) -> float:
    gradients = (p.grad for p in parameters if p.grad is not None)
    return float(_total(list(map(_norm_of, gradients))))


class Gradients:
    def __init__(self, on_backward: Callable[[], None]) -> None:
        self.measures = False
        self.weight = 1.0  # of what backward passes contribute
        self.is_ignored = False  # the script has skipped the batch, so its norm says nothing
        self.waited = 0.0  # seconds that backward passes have waited for DDP's averages
        # Pipeline schedules may call autograd.grad(), which runs only the hooks of tensors. Other
        # scripts use it for inner gradients, which must not be weighted.
        self.hooks_tensors = False
        self.on_backward_end: Callable[[], None] = lambda: None
        self._on_backward = on_backward
        self._hooks: dict[int, tuple] = {}  # also keeps the autograd nodes alive
        self._norms: list = []
        self._closed = False
        self._latest: float | None = None  # when the running backward pass last gave a gradient

    def watch(self, parameters: Iterable[torch.Tensor]) -> None:
        for parameter in parameters:
            if id(parameter) in self._hooks or not parameter.requires_grad:
                continue
            if self.hooks_tensors or dtensors.is_sharded(parameter):
                self.watch_gathered([parameter])  # on FSDP's own shards, the hook never runs
                continue
            node = get_gradient_edge(parameter).node  # a change of dtype or device replaces it
            if id(node) not in self._hooks:
                self._hooks[id(node)] = (node, node.register_prehook(self._on_gradient))

    def watch_gathered(self, parameters: Iterable[torch.Tensor]) -> None:
        """FSDP computes gradients for gathered copies of the parameters, which it reuses."""
        for parameter in parameters:
            if parameter.requires_grad and id(parameter) not in self._hooks and not self._closed:
                hook = parameter.register_hook(lambda g: (self._on_gradient((g,)) or (g,))[0])
                self._hooks[id(parameter)] = (parameter, hook)

    def close(self) -> None:
        self._closed = True
        for _, hook in self._hooks.values():
            hook.remove()
        self._hooks.clear()

    def _on_gradient(self, gradients: tuple) -> tuple | None:
        if gradients[0] is None:
            return None
        if self._latest is None:
            self._on_backward()
            _after_backward(lambda: _after_backward(self._on_end))  # behind DDP's own callback
        if self.measures and not self.is_ignored:
            self._norms.append(_norm_of(gradients[0]))
        self._latest = time.monotonic()
        if self.weight == 1:
            return None
        return (gradients[0] * self.weight if self.weight else torch.zeros_like(gradients[0]),)

    def _on_end(self) -> None:
        if self._latest is not None:  # a GPU finishes the pass later than its host
            own_end = max(self._latest, _native.load().device_caught_up())
            self.waited += time.monotonic() - own_end
        self._latest = None
        self.on_backward_end()

    def take_norm(self) -> torch.Tensor | float:
        """The norm of all gradients since the last call: inf if not finite, -1 without any."""
        norms, self._norms, self._latest = self._norms, [], None
        return _total(norms) if norms else -1.0
