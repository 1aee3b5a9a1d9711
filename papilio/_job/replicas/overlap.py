"""Overlaps FSDP's averages between the replicas with the rest of the backward pass.

FSDP relies on an all-reduce that blocks only a CUDA stream, whereas Papilio's blocks the thread.
Each unit's average therefore starts asynchronously here, and the pass waits for all at its end.
The all-reduces and their order are FSDP's own, so ranks need not agree on which ones overlap.
"""

import collections
import contextlib
import contextvars
import weakref
from collections.abc import Iterator

import torch

from papilio import _fsdp_compat, _torch_compat
from papilio._backend.group.group import Group
from papilio._fsdp_compat import Reduction
from papilio._state import fsdp


class _Pending:
    """The running averages of one backward pass, or of one ``finalize_backward()``."""

    def __init__(self) -> None:
        self._reductions: collections.deque[Reduction] = collections.deque()
        self._parameters: set = set()

    def start(self, reduction: Reduction) -> tuple:
        # A unit that has run several forward passes would otherwise hold a buffer for each.
        if not self._parameters.isdisjoint(reduction.parameters):
            self.finish()
        result = reduction.start()
        self._reductions.append(reduction)
        self._parameters.update(reduction.parameters)
        return result

    def finish(self) -> None:
        try:
            while self._reductions:
                reduction = self._reductions.popleft()
                reduction.work.wait()
                reduction.accumulate()
        finally:
            self.discard()

    def discard(self) -> None:
        """It waits, because the group's members must not change while an average is running."""
        self._parameters.clear()
        while self._reductions:
            with contextlib.suppress(RuntimeError):  # the caller has the first error
                self._reductions.popleft().work.wait()

    @contextlib.contextmanager
    def collect(self) -> Iterator[None]:
        token = _finalization.set(self)
        try:
            yield
        finally:
            _finalization.reset(token)


_attached: weakref.WeakSet = weakref.WeakSet()  # FSDP's records of parameters
_finalization: contextvars.ContextVar[_Pending | None] = contextvars.ContextVar(
    "papilio_finalization", default=None
)
# Only its callback keeps an entry alive, so the averages of a pass that raises are dropped.
_passes: weakref.WeakValueDictionary[int, _Pending] = weakref.WeakValueDictionary()


def _current() -> _Pending | None:
    """None where nothing would wait for an average later."""
    number = _fsdp_compat.running_backward_pass()
    if number is None:
        return _finalization.get()
    if number in _passes:
        return _passes[number]
    pending = _Pending()
    _passes[number] = pending

    def finish() -> None:
        del _passes[number]
        pending.finish()

    # The callbacks of FSDP's roots reduce the last units, and this one must run behind them.
    _fsdp_compat.after_backward(lambda: _fsdp_compat.after_backward(finish))
    return pending


def _reduce(reduction: Reduction) -> tuple:
    if reduction.group is None or reduction.parameters[0] not in _attached:
        return reduction.run()
    group = Group.if_papilio(reduction.group)
    pending = _current() if group else None
    if group is None or pending is None:
        return reduction.run()
    # With host_backend="nccl", the script's NCCL groups must be idle during an all-reduce.
    if reduction.needs_result_at_once or group.option("host_backend") == "nccl":
        pending.finish()  # hooks may read the gradients of earlier units
        return reduction.run()
    return pending.start(reduction)


def overlap_averages(model: torch.nn.Module) -> None:
    """Does nothing to a model without FSDP units."""
    for unit in model.modules():
        if isinstance(unit, fsdp.classes()):
            _fsdp_compat.intercept_reductions(_reduce)
            for group in _torch_compat.fsdp_parameter_groups(unit):
                _attached.update(group.fsdp_params)
            pending = _Pending()
            _fsdp_compat.hook_finalization(unit, pending.collect, pending.finish, pending.discard)
