"""What ``papilio run`` asks of a script that may know nothing of Papilio: to use its backend, and
to show how far it has trained."""

import atexit
import contextlib
import functools
import math
import os
import signal
import time
import weakref
from typing import Any

import torch
from torch.autograd.graph import get_gradient_edge
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from papilio import _environment, _native, _torch_compat
from papilio._backend.group.group import OWN_GROUPS, Group
from papilio._backend.runtime import (
    _backend_names,
    _heartbeat,
    _like_nccl,
    _notes,
    _step_table,
    _supervisor,
)
from papilio._backend.runtime._notes import Note
from papilio._backend.runtime._step_table import StepTable
from papilio._backend.saving import frameworks
from papilio._options import Options, log

BACKEND = "PAPILIO_BACKEND"
_POLL = 0.001  # seconds
_GONE = {"dead", "left"}


class _StepCounter:
    """Counts the steps of one optimizer, so that a step with several optimizers counts once."""

    def __init__(self, table: StepTable, rank: int) -> None:
        self._table = table
        self._rank = rank
        self._steps = 0
        self._calls = 0  # of the default group
        self._pid = os.getpid()
        self._optimizer: Any = lambda: None  # a weak reference
        self._gradient_node: Any = None  # its hook lives only as long as it does
        self._depth = 0  # an optimizer may call that of its base class, or one that it wraps
        table.set_tick(rank, 0)

    @torch._disable_dynamo
    def before_step(self, optimizer: Any, args: tuple, kwargs: dict) -> tuple[tuple, dict] | None:
        self._depth += 1
        if self._depth > 1 or os.getpid() != self._pid or _notes.has_told(Note.RECOVERS):
            return None
        if self._optimizer() is None:
            self._optimizer = weakref.ref(optimizer)
            self._watch_backward_passes(optimizer)
        step = self._steps + (optimizer is self._optimizer())
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            self._begin_update(step)
            return None

        def average_and_count() -> Any:
            loss = closure()
            self._begin_update(step)
            return loss

        if len(args) > 1:
            return (args[0], average_and_count, *args[2:]), kwargs
        return args, kwargs | {"closure": average_and_count}

    @torch._disable_dynamo
    def _begin_update(self, step: int) -> None:
        """The gradients of that step have been averaged."""
        if step > self._steps:
            self._steps = step
            self._note_absences(step)
            self._table.set_tick(self._rank, 2 * step)
            self._pause()

    def _note_absences(self, step: int) -> None:
        """A script may also step an optimizer without a collective, after the others have ended."""
        group = Group.if_papilio() if _native.load.cache_info().currsize else None
        if group is None or group.is_shut_down or group.calls == self._calls:
            return
        self._calls = group.calls
        was_lacking = 0 < self._table.lacking_step(self._rank) == step - 1
        for report in group.reports(1):
            gone = {rank for rank, why in report.blamed.items() if why in _GONE}
            if gone or report.late or "unreachable" in report.blamed.values():
                self._table.set_lacking_step(self._rank, step)
            for rank in gone:
                self._table.miss(rank, step)
            # Its launcher may be gone too, so nothing would protect the checkpoints.
            if 0 in gone and self._table.watches_checkpoints:
                group.say("stops, because rank 0 is lost and all ranks must restart")
                raise SystemExit(128 + signal.SIGTERM)
        # The launcher must tell the saves of all ranks from those of the survivors.
        if self._table.lacking_step(self._rank) == step and not was_lacking:
            self._pause(is_news=self._table.watches_checkpoints)

    @torch._disable_dynamo
    def after_step(self, *_: Any) -> None:
        self._depth -= 1
        self._await_lease()

    def _await_lease(self) -> None:
        """The launcher either renews it or kills this rank."""
        while 0 < self._table.lease_end < _step_table.lease_clock() and self._rank == 0:
            time.sleep(_POLL)

    def guard_saves(self) -> None:
        """A long evaluation may lie between a step and its save. A script that saves faster than
        the launcher copies would spoil every copy."""
        original = torch.save

        @functools.wraps(original)
        def save(*args: Any, **kwargs: Any) -> None:
            while self._table.is_copying:
                time.sleep(_POLL)
            self._await_lease()
            original(*args, **kwargs)

        if self._rank == 0 and self._table.watches_checkpoints:
            torch.save = torch.serialization.save = save  # pickle finds it by the second name

    def _watch_backward_passes(self, optimizer: Any) -> None:
        """No rank can finish a step before this rank has the gradient of any one parameter."""
        if self._rank != 0 or not self._table.watches_checkpoints:
            return
        parameters = (p for group in optimizer.param_groups for p in group["params"])
        trained = (p for p in parameters if type(p) is torch.nn.Parameter and p.requires_grad)
        if (parameter := next(trained, None)) is not None:
            with torch.enable_grad():
                self._gradient_node = get_gradient_edge(parameter).node
            self._gradient_node.register_prehook(self._on_gradient)

    def _on_gradient(self, _: Any) -> None:
        if self._table.tick(self._rank) == 2 * self._steps:
            self._pause()
            self._table.set_tick(self._rank, 2 * self._steps + 1)

    def _pause(self, is_news: bool = False) -> None:
        """The wait needs no limit, because a rank dies with its launcher."""
        if self._rank == 0 and (is_news or self._table.wants_pauses):
            self._table.pause()
            _notes.tell(Note.PAUSED)
            while self._table.is_paused:
                time.sleep(_POLL)


def _completed_by(group: Group) -> int:
    return int(sum(count for name, count in group.stats().items() if name.startswith("rounds.")))


def _show_waits(record: _heartbeat.Record) -> None:
    """Tells the launcher whether this rank waits for others."""
    if _notes.has_job():
        record.is_in_collective &= _notes.has_told(Note.ONE_REPLICA)  # see HangWatch
        if not record.limit:
            record.limit = math.inf
        return
    if not _native.load.cache_info().currsize:
        return
    found = map(Group.if_papilio, list(torch.distributed.distributed_c10d._world.pg_map))
    groups = [group for group in found if group and not group.is_shut_down]
    counts = [(group.calls, _completed_by(group)) for group in groups]
    record.collectives = sum(map(sum, counts))
    record.is_in_collective = any(begun > completed for begun, completed in counts)


@functools.cache
def _start_heartbeat() -> _heartbeat.Record | None:
    if record := _heartbeat.start():
        check = functools.partial(_show_waits, record)
        _supervisor.add(check)
        atexit.register(_supervisor.remove, check)
    return record


@functools.cache
def _count_steps(path: str) -> None:
    rank = int(os.environ["RANK"])
    try:
        counter = _StepCounter(StepTable.open(path), rank)
    except OSError as error:
        return log(
            f"papilio: rank {rank} cannot show its steps to the launcher ({error}), which will "
            "therefore not wait for a checkpoint; run the script as the launcher's user"
        )
    register_optimizer_step_pre_hook(counter.before_step)
    register_optimizer_step_post_hook(counter.after_step)
    counter.guard_saves()


def _has_own_ranks(path: str, size: int) -> bool:
    """The script may have changed WORLD_SIZE for the processes that it has started."""
    with contextlib.suppress(OSError), contextlib.closing(StepTable.open(path)) as table:
        return size > table.size
    return False


def _on_new_group(given: dict[str, Any]) -> None:
    is_own = (given.get("group_desc") or "").startswith(OWN_GROUPS)
    is_default = not given["global_ranks_in_group"]
    if _environment.text(BACKEND):
        _backend_names.remember(given["group_name"], str(given["backend"]), is_default)
        _like_nccl.remember(given, is_own)
    if _environment.text(BACKEND) and not is_own and given["backend"] not in ("papilio", "fake"):
        given["backend"] = torch.distributed.Backend("papilio")
        if not isinstance(given.get("backend_options"), Options):
            given["backend_options"] = None
    if _environment.text(BACKEND) and is_default:
        frameworks.install()
    if _environment.text(_step_table.VARIABLE) and (record := _start_heartbeat()):
        timeout = given.get("timeout") or torch.distributed.default_pg_timeout
        record.timeout = max(record.timeout, timeout.total_seconds())
    if is_default and (path := _environment.text(_step_table.VARIABLE)):
        if _has_own_ranks(path, given["group_size"]):
            _notes.tell(Note.OWN_RANKS)
        else:
            _count_steps(path)
        if "papilio" not in str(given["backend"]):
            _notes.tell(Note.OTHER_BACKEND)


def install() -> None:
    """Does nothing unless the launcher has asked for it."""
    if _environment.text(BACKEND):
        _backend_names.install()
        _like_nccl.install()
    if _environment.text(BACKEND) or _environment.text(_step_table.VARIABLE):
        _torch_compat.edit_new_groups(_on_new_group, _like_nccl.separate_orders)
