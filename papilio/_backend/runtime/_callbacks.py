"""Keeps the collectives in callbacks of futures in the script's order, for tensors on GPUs.

NCCL's futures are complete at once, so their callbacks run within ``then()``. Papilio's would run
later on another thread, where their collectives race with the script's. ``then()`` therefore waits
for the result, unless the callback cannot issue a collective. As with NCCL, a script that
synchronizes its GPU has also waited for the open collectives and their callbacks.
"""

import contextlib
import functools
import inspect
import threading
import types
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from papilio import _native

_TRUSTED_MODULES = ("papilio.", "torch.distributed.algorithms.ddp_comm_hooks.default_hooks")
_PLAIN_TYPES = (torch.Tensor, torch.nn.Parameter, dist.GradBucket, torch.dtype, int, float, bool)

_pending: "weakref.WeakSet[Any]" = weakref.WeakSet()  # futures that a collective will complete
_running: set[threading.Event] = set()  # one for each callback that has been left to run later


def _issues_nothing(callback: Callable[..., Any]) -> bool:
    if (getattr(callback, "__module__", None) or "").startswith(_TRUSTED_MODULES):
        return True
    if not isinstance(callback, types.FunctionType):
        return False
    if any(isinstance(constant, types.CodeType) for constant in callback.__code__.co_consts):
        return False
    try:
        names = inspect.getclosurevars(callback)
    except ValueError:  # a variable that it uses has no value yet
        return False
    defaults = (*(callback.__defaults__ or ()), *(callback.__kwdefaults__ or {}).values())
    used = (*names.nonlocals.values(), *names.globals.values(), *defaults)
    return all(type(value) in _PLAIN_TYPES for value in used)


def _marking(get_future: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def marked(work: Any) -> Any:
        future = get_future(work)
        with contextlib.suppress(RuntimeError):  # Gloo has no result yet
            if not future.done() and any(tensor.is_cuda for tensor in work.result()):
                _pending.add(future)
        return future

    return marked


def _in_order(attach: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    def attach_in_order(future: Any, callback: Callable[[Any], Any]) -> Any:
        if future not in _pending:
            return attach(future, callback)
        if not _issues_nothing(callback):
            with contextlib.suppress(Exception):  # the callback gets the error
                future.wait()
            return attach(future, callback)
        has_run = threading.Event()
        _running.add(has_run)

        def run(finished: Any) -> Any:
            try:
                return callback(finished)
            finally:
                _running.discard(has_run)
                has_run.set()

        if (following := attach(future, run)) is not None:
            _pending.add(following)
        return following

    return attach_in_order


def _after_open_calls(synchronize: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(synchronize)
    def wait_and_synchronize(*arguments: Any) -> None:
        _native.load().await_gpu_calls()
        for has_run in _running.copy():  # they queue further work on the GPU
            has_run.wait()
        synchronize(*arguments)

    return wait_and_synchronize


@functools.cache
def install() -> None:
    work: Any = dist.Work
    work.get_future = _marking(work.get_future)
    for name in ("then", "add_done_callback"):
        setattr(torch._C.Future, name, _in_order(getattr(torch._C.Future, name)))
    for name in ("_cuda_synchronize", "_accelerator_synchronizeDevice"):
        setattr(torch._C, name, _after_open_calls(getattr(torch._C, name)))
