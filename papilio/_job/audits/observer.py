"""Observes the conditions under which this rank's own forward passes run."""

import contextlib
import weakref
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from papilio._job.audits.causes import Conditions
from papilio._state import rng

_MASK_ELEMENTS = 1 << 21  # GPU models may agree on a mask that is too small to occupy all threads
_HALF = {torch.float16, torch.bfloat16}
# The hooks are plain functions, so that a module that has them can still be copied and pickled.
# Stored modules refer to them by their names, so they must stay in this file.
_observed: weakref.WeakKeyDictionary = weakref.WeakKeyDictionary()


def _observer_of(ddp: torch.nn.Module) -> "Observer | None":
    if torch.compiler.is_compiling() or not torch.is_grad_enabled() or ddp not in _observed:
        return None
    observer = _observed[ddp]()
    return observer if observer and observer.in_step else None


def _before_forward(ddp: torch.nn.Module, _: Any) -> None:
    if observer := _observer_of(ddp):
        observer.before_forward()


def _after_forward(ddp: torch.nn.Module, _: Any, output: Any) -> None:
    if observer := _observer_of(ddp):
        observer.after_forward(output)


def _dropout_fingerprint(device: torch.device) -> int:
    """Is equal on devices that draw the same dropout masks from the same seed."""
    generators = rng.global_state()
    try:
        rng.seed_global(0)
        ones = torch.ones(_MASK_ELEMENTS, dtype=torch.float32, device=device)
        return zlib.crc32(torch.nn.functional.dropout(ones).bool().cpu().numpy().tobytes())
    finally:
        rng.restore_global(generators)


def _graph(roots: list) -> Iterator[Any]:
    waiting, seen = list(roots), set()
    while waiting:
        if (node := waiting.pop()) is not None and node not in seen:
            seen.add(node)
            waiting += [earlier for earlier, _ in node.next_functions]
            yield node


def _digest(*values: object) -> int:
    return zlib.crc32(repr(values).encode())


class Observer:
    def __init__(self, ddp: Any, keep_buffers: Callable[[], None]) -> None:
        """It calls ``keep_buffers`` whenever the buffers may be those that the step begins with."""
        self.in_step = False
        self._ddp = ddp
        self._keep_buffers = keep_buffers
        self._device = next(ddp.parameters()).device
        self._masks = _dropout_fingerprint(self._device)
        self._first_pass = False
        self._hook: Any = None
        self._roots: list = []  # of the graph of the latest forward pass
        self._autocast: set[torch.dtype] = set()
        if ddp not in _observed:
            ddp.register_forward_pre_hook(_before_forward)
            ddp.register_forward_hook(_after_forward, always_call=True)
        _observed[ddp] = weakref.ref(self)

    def begin_step(self) -> None:
        self.in_step = self._first_pass = True
        self._keep_buffers()

    def end_step(self) -> None:
        self.in_step, self._roots = False, []

    def before_forward(self) -> None:
        kind, module = self._device.type, self._ddp.module
        enabled = torch.is_autocast_enabled(kind)
        self._autocast = {torch.get_autocast_dtype(kind)} if enabled else set()
        # DDP is about to overwrite the buffers. A new hook would make torch.compile start again.
        syncs = self._first_pass and self._ddp.will_sync_module_buffers()
        if syncs and module._compiled_call_impl is None:
            self._hook = module.register_forward_pre_hook(lambda *_: self._keep_buffers())
        self._first_pass = False

    def after_forward(self, output: Any) -> None:
        if self._hook:
            self._hook = self._hook.remove()
        self._roots = [one.grad_fn for one in tree_leaves(output) if torch.is_tensor(one)]

    def conditions(self) -> Conditions:
        """The graph also shows an autocast region inside the model."""
        nodes = list(_graph(self._roots))
        dtypes = set(self._autocast)
        for node in nodes:
            with contextlib.suppress(AttributeError, RuntimeError):  # not every node knows them
                dtypes |= {one.dtype for one in node._input_metadata}
        matmul = ""
        with contextlib.suppress(RuntimeError):  # the script uses torch's settings per backend
            matmul = torch.get_float32_matmul_precision()
        compiled = not nodes or any("CompiledFunction" in node.name() for node in nodes)
        return Conditions(
            precision=_digest(sorted(map(str, dtypes & _HALF)), matmul),
            masks=_digest(self._masks, compiled),
            modes=_digest([module.training for module in self._ddp.module.modules()]),
        )
