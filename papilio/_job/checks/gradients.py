"""Hooks that see this rank's own gradients before they are accumulated and averaged."""

import functools
import time
from collections.abc import Callable, Iterable

import torch
from torch.autograd.graph import get_gradient_edge

from papilio import _native
from papilio._job.checks.norms import Norms
from papilio._state import dtensors
from papilio._state.replica import Replica

_after_backward = torch.autograd.Variable._execution_engine.queue_callback


def averages_after_backward(replica: Replica) -> bool:
    """DDP and FSDP2 average copies. A script's own hook could average a gradient in place, and so
    do DDP's first pass with a static graph and its reducer for compiled autograd."""
    if replica.wrappers:
        return not any(ddp.static_graph or ddp._use_python_reducer for ddp in replica.wrappers)
    return replica.grid is not None and not replica.grid.is_declared


class Gradients:
    def __init__(self, on_backward: Callable[[], None]) -> None:
        self.measures = False
        self.batches = False  # a gradient stays unchanged in its pass, so its norm can wait
        self.weight = 1.0  # of what backward passes contribute
        self.is_ignored = False  # the script has skipped the batch, so its norm says nothing
        self.waited = 0.0  # seconds that backward passes have waited for DDP's averages
        # Pipeline schedules may call autograd.grad(), which runs only the hooks of tensors. Other
        # scripts use it for inner gradients, which must not be weighted.
        self.hooks_tensors = False
        self.on_backward_end: Callable[[], None] = lambda: None
        self._on_backward = on_backward
        self._hooks: dict[int, tuple] = {}  # also keeps the autograd nodes alive
        self._norms = Norms()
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
                hook = functools.partial(self._on_gradient, id(node))
                self._hooks[id(node)] = (node, node.register_prehook(hook))

    def watch_gathered(self, parameters: Iterable[torch.Tensor]) -> None:
        """FSDP computes gradients for gathered copies of the parameters, which it reuses."""
        for parameter in parameters:
            if parameter.requires_grad and id(parameter) not in self._hooks and not self._closed:
                hook = functools.partial(self._on_tensor, id(parameter))
                self._hooks[id(parameter)] = (parameter, parameter.register_hook(hook))

    def close(self) -> None:
        self._closed = True
        for _, hook in self._hooks.values():
            hook.remove()
        self._hooks.clear()

    def _on_tensor(self, key: int, gradient: torch.Tensor) -> torch.Tensor:
        return (self._on_gradient(key, (gradient,)) or (gradient,))[0]

    def _on_gradient(self, key: int, gradients: tuple) -> tuple | None:
        if gradients[0] is None:
            return None
        if self._latest is None:
            self._on_backward()
            _after_backward(lambda: _after_backward(self._on_end))  # behind DDP's own callback
        if self.measures and not self.is_ignored:
            self._norms.add(gradients[0], key)
            if self.batches:
                self._norms.launch_after_backward()
            else:
                self._norms.launch()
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
        self._latest = None
        return self._norms.take()
