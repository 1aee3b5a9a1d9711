"""What a rank does at the end of each step of a framework."""

import contextlib
import functools
import os
import signal
import threading
import time
from collections.abc import Callable
from typing import Any

from papilio._backend.group.group import Group
from papilio._backend.runtime import _notes, _step_table
from papilio._backend.runtime._step_table import StepTable
from papilio._backend.saving.rules import Row, Schedule

_SKEW = 2.0  # seconds by which the same preemption may reach one rank later than another
_POLL = 0.01


class _Sigterm:
    """Postpones the signal while a training runs."""

    def __init__(self) -> None:
        self.has_come = False
        self._pid = 0
        self._previous: Any = None

    def __call__(self, number: int, _: object) -> None:
        self.has_come = True
        if os.getpid() != self._pid:  # a forked helper has no steps
            self.release()

    def catch(self) -> None:
        is_possible = threading.current_thread() is threading.main_thread()
        if is_possible and (handler := signal.getsignal(signal.SIGTERM)) not in (self, None):
            self._pid = os.getpid()
            self._previous = handler
            signal.signal(signal.SIGTERM, self)

    def release(self) -> None:
        """The previous handler gets a signal that has come meanwhile."""
        previous = self._previous
        if signal.getsignal(signal.SIGTERM) is self:
            signal.signal(signal.SIGTERM, previous)
        if self.has_come:
            self.has_come = False
            signal.raise_signal(signal.SIGTERM)


sigterm = _Sigterm()


@functools.cache
def _table() -> StepTable | None:
    with contextlib.suppress(OSError):
        return StepTable.open(os.environ.get(_step_table.VARIABLE, ""))
    return None


def take_charge(world_size: int) -> Group | None:
    """Returns None if a job saves by itself, or if the framework does not train on all ranks."""
    group = Group.if_papilio()
    if group is None or group.size != world_size or _notes.has_job():
        return None
    sigterm.catch()
    return group


def end_step(step: int, world_size: int, is_sharded: bool, save: Callable[[], None]) -> bool:
    """A collective. Returns whether this rank has received SIGTERM, and may now act on it."""
    if (group := take_charge(world_size)) is None:
        return False
    table = _table()
    own = Row(
        sigterm.has_come, bool(table and table.wants_pauses), is_sharded or group.holds_shards
    )
    rows = group.gather(own).everyone
    schedule = group.find(Schedule) or group.keep(Schedule, Schedule(group.size))
    if not group.is_member or (reason := schedule.reason_to_save(rows)) is None:
        return own.is_leaving
    if group.rank == 0:
        group.say(f"saves a checkpoint after step {step}, because {reason}")
    deadline = time.monotonic() + _SKEW * any(row.is_leaving for row in rows.values())
    save()
    while not sigterm.has_come and time.monotonic() < deadline:
        time.sleep(_POLL)
    group.gather()  # a rank that left now would count as lost during the save
    return sigterm.has_come
