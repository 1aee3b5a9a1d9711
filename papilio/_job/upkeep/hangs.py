"""Has the members wait for this rank while it advances, and ends it once it is stuck."""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator

from torch.distributed.distributed_c10d import _world

from papilio._backend.group.group import Group
from papilio._backend.runtime import _heartbeat, _notes, _progress, _supervisor
from papilio._job.upkeep.hang_rules import Standing, Standstill, Verdict
from papilio._job.upkeep.script_signs import ScriptSigns
from papilio._membership.discovery.discovery import Discovery, connect
from papilio._membership.membership import Membership

_DEFAULT_LIMIT = 600.0  # seconds; busy_timeout=0 only asks the others not to wait
_EVICTION = 5  # patiences, in which a rank that waited for the stuck one is released


class HangWatch:
    """The supervisor's thread looks, and the training thread calls the public methods."""

    def __init__(self, membership: Membership, busy_timeout: float, wait: float) -> None:
        self.averaging_groups: Callable[[], list[Group]] = list  # between replicas
        self.is_client: Callable[[], bool] = lambda: False  # it takes part outside the group
        self.advanced_at = 0.0  # the time of the latest progress between two steps
        self._membership = membership
        self._group = membership.group
        self._patience = self._group.option("patience")
        self.limit = max(busy_timeout or _DEFAULT_LIMIT, self._patience)
        self._wait = wait
        self._excuses = bool(busy_timeout) and self._group.option("mode") != "bounded"
        self._standstill = Standstill()
        self._signs = ScriptSigns()
        self._thread: threading.Thread | None = None  # None while the script does not train
        self._mark = _progress.latest()
        self._activity = "training"
        self._looked_at = time.monotonic()
        self._is_excused = False
        self._is_running = False
        self._lock = threading.Lock()  # no excuse may follow its revocation
        self._discovery: Discovery | None = None

    @property
    def is_stalled(self) -> bool:
        return self._thread is not None and self._standstill.seconds >= self.limit

    def start(self) -> None:
        _supervisor.add(self._look)
        _heartbeat.begin(self.limit + self._patience)
        self._is_running = True

    def close(self) -> None:
        if not self._is_running:
            return
        self._is_running = False
        _supervisor.remove(self._look)
        if record := _heartbeat.record():
            record.is_in_collective = False
        _heartbeat.end()
        self._signs.reset()
        self._discovery = None

    def on_step(self) -> None:
        """The training thread is in step with the job, so the usual limits apply again."""
        with self._lock:
            self._thread = threading.current_thread()
            self._mark = _progress.latest()
            self._activity = "training"
            self._standstill.on_progress()
            if self._is_excused:
                self._excuse(0)

    def on_loop_end(self) -> None:
        """What a script does after its training may take any time."""
        self._thread = None

    @contextlib.contextmanager
    def joining(self) -> Iterator[None]:
        """The waits of a rank that joins have their own limits and messages."""
        thread = self._thread
        self._thread = None
        try:
            yield
        finally:
            self._standstill.on_progress()
            self._thread = thread

    def _groups(self) -> list[Group]:
        followers = self._membership.followers
        live = filter(None, map(Group.if_papilio, followers.live.made[-1:]))
        groups = (self._group, *followers.open(), *live, *self.averaging_groups())
        return [group for group in groups if not group.is_shut_down]

    def _excuse(self, seconds: float) -> None:
        self._is_excused = seconds > 0
        for group in self._groups():
            if group.is_member:
                group.excuse(seconds)

    def _look(self) -> str | None:
        if self._group.is_shut_down:
            self.close()
            return None
        now = time.monotonic()
        elapsed = now - self._looked_at
        self._looked_at = now
        with self._lock:
            self._follow_progress()
            thread = self._thread
            verdict = self._judge(elapsed)
        if self._standstill.seconds < self.limit / 4:
            self._signs.reset()
        elif thread or any(group.is_awaited() for group in self._groups()):
            self._signs.look(thread or threading.main_thread())
        if thread and verdict is Verdict.REPORT and not self._waits_for_members():
            self._group.say(f"{self._describe()}. Its threads are at:\n{_supervisor.stacks()}")
        if thread and verdict is Verdict.END and self._may_exit():
            return (
                f"{_supervisor.stacks()}\npapilio: {self._describe()}, so it exits. The stacks "
                "above show where it is stuck; `papilio run --restarts K` replaces it. If that "
                "work is healthy, raise busy_timeout"
            )
        return None

    def _follow_progress(self) -> None:
        if (mark := _progress.latest()) != self._mark:
            self._mark = mark
            self.advanced_at = time.monotonic()
            self._activity = mark.activity
            self._standstill.on_progress()
            if self._excuses:
                self._excuse(self.limit)

    def _judge(self, elapsed: float) -> Verdict:
        membership = self._membership
        # The first steps of a process also fill its caches and its shuffle buffers.
        limit = self.limit if membership.was_member else max(self.limit, self._wait)
        # An evicted rank of a replica cannot return without a restart, so waiting gains nothing.
        grace = _EVICTION * self._patience if membership.layout.sharded else limit
        if membership.layout.is_one_replica and self._holds_up_replica():
            return self._standstill.look(elapsed, Standing.OUTSIDE, limit, self._patience / 2)
        return self._standstill.look(elapsed, self._standing(), limit, grace)

    def _holds_up_replica(self) -> bool:
        """Nobody evicts a rank of the only replica, and the others may wait for it in any group.
        Each rank therefore tells the launchers whether it waits."""
        if (record := _heartbeat.record()) is None:
            return False
        is_idle = self._standstill.seconds >= _supervisor.LOOK * 2
        groups = filter(None, map(Group.if_papilio, list(_world.pg_map) if is_idle else ()))
        stats = [group.stats() for group in groups if not group.is_shut_down]
        waits = any(one.get("rounds_open") or one.get("messages_open") for one in stats)
        record.is_in_collective = waits
        return is_idle and record.is_awaited and not waits

    def _standing(self) -> Standing:
        if self.is_client() or self._standstill.seconds < self._patience / 2:
            return Standing.MEMBER
        # A group counts as evicted only after its next call, but its engine knows at once.
        groups = (self._group, *self.averaging_groups())
        if any(not group.is_member or group.stats().get("evicted") for group in groups):
            return Standing.OUTSIDE
        if self._group.miners() or self._waits_for_members():  # a miner could feign its wait
            return Standing.MEMBER
        return Standing.AWAITED if any(group.is_awaited() for group in groups) else Standing.MEMBER

    def _describe(self) -> str:
        return (
            f"rank {self._group.rank} has made no progress for {self._standstill.seconds:.0f} s "
            f"since it was {self._activity}"
        )

    def _waits_for_members(self) -> bool:
        return any(group.is_member and group.stats().get("rounds_open") for group in self._groups())

    def _may_exit(self) -> bool:
        """torchrun ends all ranks when one of them fails, so there the others finish first."""
        if "TORCHELASTIC_RUN_ID" not in os.environ or _notes.VARIABLE in os.environ:
            return True
        self._discovery = self._discovery or connect(self._group)
        return bool(self._discovery.finished())
