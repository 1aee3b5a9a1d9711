"""Gives the restart policy the ranks' steps, the checkpoints and the other nodes' messages."""

import math
import time
from collections.abc import Callable, Mapping
from typing import Protocol

from papilio._backend.runtime._notes import Note
from papilio._backend.runtime._status import EXIT_CANNOT_START
from papilio._backend.runtime._step_table import StepTable, lease_clock
from papilio._launch.nodes.orders import Exit, Order, Phase, Report, Script
from papilio._launch.preemption import Notice
from papilio._launch.recovery.budget import Restart
from papilio._launch.recovery.catalog import Answer, Ranks
from papilio._launch.recovery.coordinator import Saves
from papilio._launch.recovery.policy import Action, Facts, Policy
from papilio._launch.recovery.resume import Refusal
from papilio._launch.recovery.watcher import Watcher

POLL = 0.05  # seconds, like the two below
_SHORTEST_POLL = 0.01
_SCAN = 1.0  # between two listings while no step ends
_SHARE_OF_TIME = 0.02  # that the listings may take, unless rank 0 has paused
_SHOWN_BY = {
    Note.RECOVERS: Script.RECOVERS,
    Note.ONE_REPLICA: Script.ONE_REPLICA,
    Note.OTHER_BACKEND: Script.OTHER_BACKEND,
}


class Nodes(Protocol):
    """The job's other launchers, and its store."""

    def news(self) -> tuple[Mapping[int, Report | None], Order | None]:
        """Their reports, and the first node's order."""

    def publish(self, report: Report, order: Order | None) -> None: ...

    def renew(self) -> None:
        """Empties the store for a new start of all ranks."""


class Supervisor:
    def __init__(
        self,
        policy: Policy,
        table: StepTable,
        watcher: Watcher | None,
        nodes: Nodes | None,
        say: Callable[[str], None],
        stopwatch: Callable[[], float] = time.monotonic,
        lease: float = 0.0,
    ) -> None:
        """Only a first node with --checkpoints has a watcher. If another node could replace it,
        ``lease`` has the seconds for which it trusts that none has."""
        self.policy = policy
        self.table = table
        self.stepped_at = 0.0  # when a rank of this node last began an optimizer step
        self._watcher = watcher
        self._nodes = nodes
        self._say = say
        self._stopwatch = stopwatch
        self._lease = lease
        self._step = 0
        self._listed_tick = -1
        self._listed_at = self._next_listing = self._listing_time = 0.0
        self._has_spawned = False

    def on_note(self, rank: int, note: Note) -> None:
        if note in _SHOWN_BY:
            self.policy.on_script(_SHOWN_BY[note])
        elif note is Note.MEMBER:
            self.policy.on_member(rank)
        elif note is Note.OUTSIDE:
            self.policy.on_outside()
        elif note is Note.CHECKPOINTS:
            self.policy.on_checkpoints()
        elif note is Note.OWN_RANKS and not self._has_spawned:
            self._has_spawned = True
            self._say(
                "the script starts its own ranks, as with torch.multiprocessing.spawn, so the "
                "launcher cannot follow their steps, and each fault repeats those since the last "
                "checkpoint; let `papilio run -n` start the ranks to avoid that"
            )

    def on_exit(self, now: float, rank: int, status: int, is_final: bool = False) -> Restart | None:
        return self.policy.on_exit(now, rank, Exit(status, self.table.tick(rank) // 2), is_final)

    def _ranks(self) -> Ranks:
        table, lost = self.table, self.policy.lost
        is_paused = table.is_paused  # before the tick, which stands still during a pause
        tick = table.tick(0)
        is_lacking = table.lacking_step(0) >= max(tick // 2, 1)
        return Ranks(tick, is_paused, table.size, lost.keys(), not (lost or is_lacking))

    def next_look(self, now: float) -> float:
        is_training = self._watcher and self.policy.order.phase is Phase.TRAIN
        wait = max(self._next_listing - now, _SHORTEST_POLL) if is_training else POLL
        return now + min(wait, POLL)

    def is_saving(self, now: float) -> bool:
        return self._watcher is not None and self._watcher.catalog.is_saving(now)

    def _list(self, now: float, watcher: Watcher, pids: list[int]) -> bool:
        """Returns True if rank 0 has paused at the first step after a complete checkpoint."""
        is_paused, tick = self.table.is_paused, self.table.tick(0)
        has_news = tick != self._listed_tick or watcher.catalog.has_open
        is_due = now >= self._next_listing and (has_news or now >= self._listed_at + _SCAN)
        if not (is_paused or is_due):
            return False
        began = self._stopwatch()
        answer = watcher.look(now, pids, self._ranks)
        self._listed_tick, self._listed_at = tick, now
        # On a busy host, a single listing may take long for no reason of its own.
        before, self._listing_time = self._listing_time, self._stopwatch() - began
        self._next_listing = now + min(before, self._listing_time) / _SHARE_OF_TIME
        if is_paused and (answer is Answer.RELEASE or not self.table.wants_pauses):
            self.table.release()
            return False
        return is_paused and answer is Answer.RESTART

    def _saves(self, now: float, pids: list[int]) -> Saves:
        watcher, coordinator = self._watcher, self.policy.coordinator
        if watcher is None or coordinator is None or not pids:
            return Saves()
        try:
            at_checkpoint = self._list(now, watcher, pids)
        except Refusal as refusal:
            self._watcher = None
            coordinator.refuse(now, str(refusal), EXIT_CANNOT_START)
            return Saves()
        catalog = watcher.catalog
        needs_all_ranks = catalog.needs_all_ranks(self.table.size)
        return Saves(at_checkpoint, catalog.is_saving(now), needs_all_ranks, catalog.interval)

    def _facts(self, now: float, saves: Saves) -> Facts:
        table, ranks = self.table, self.policy.ranks
        step = max(map(table.tick, ranks), default=0) // 2
        if step != self._step:
            self._step, self.stepped_at = step, now
        lacking_step = max(map(table.lacking_step, ranks), default=0)
        reports, order = self._nodes.news() if self._nodes else ({}, None)
        return Facts(
            step, lacking_step, reports, order, saves, table.missed() if lacking_step else {}
        )

    def _renew_lease(self) -> None:
        now = lease_clock()
        if self._watcher and self._lease and self.table.lease_end < now + 0.9 * self._lease:
            self._watcher.require_ownership()
            self.table.lease_end = now + self._lease

    def look(self, now: float, pids: list[int]) -> Action | None:
        """``pids`` are those of the running ranks. Raises CannotStart and Superseded."""
        self._renew_lease()
        policy, coordinator = self.policy, self.policy.coordinator
        action = policy.look(now, self._facts(now, self._saves(now, pids)))
        if action is Action.PREPARE:
            action = self._prepare(now)
        if action is Action.START_ALL:
            self.table.clear(len(policy.order.places) * len(policy.ranks))
            self.stepped_at = now
        if self._watcher is not None and pids and policy.lost and action is not Action.START_ALL:
            self._watcher.protect(are_present=False)
        self.table.is_copying = self._watcher is not None and self._watcher.is_copying
        if coordinator is not None and not policy.report.is_leaving:
            self.table.wants_pauses = coordinator.awaits_checkpoint
            if coordinator.order.phase is Phase.TERMINATE:
                self.table.release()
        self._flush()
        if self._nodes is not None:
            self._nodes.publish(policy.report, coordinator.order if coordinator else None)
        return action

    def _flush(self) -> None:
        while self.policy.messages:
            self._say(self.policy.messages.pop(0))

    def _prepare(self, now: float) -> Action | None:
        coordinator, watcher = self.policy.coordinator, self._watcher
        assert coordinator is not None and self._nodes is not None
        self._flush()
        earlier = coordinator.order.attempt.number
        checkpoint, saved_in, saved_step = None, 0, 0
        if watcher is not None:
            try:
                checkpoint = watcher.prepare(
                    earlier + 1,
                    self._ranks(),
                    coordinator.step,
                    coordinator.has_failed_at_start,
                )
            except Refusal as refusal:
                coordinator.refuse(now, str(refusal), EXIT_CANNOT_START)
                return None
            if watcher.resumed is not None:
                saved_in, saved_step = watcher.resumed.attempt, watcher.resumed.step
        if earlier:
            self._nodes.renew()
        self.policy.begin(now, checkpoint, saved_in, saved_step)
        return Action.START_ALL

    def postpones_stop(self, now: float, grace: float, is_handled: bool) -> bool:
        """Whether the ranks train on to their next checkpoint after SIGTERM."""
        next_save = self._watcher.catalog.next_expected if self._watcher else math.inf
        notice = Notice(now, grace, is_handled)
        return self.policy.postpones_stop(notice, next_save, self.is_saving(now))

    def leave(self) -> None:
        """The launcher stops its ranks, so the other nodes must not count on this one."""
        self.policy.leave()
        self.table.wants_pauses = False
        self.table.release()

    def finish(self, status: int, is_quiet: bool) -> None:
        """``is_quiet`` says that the ranks of all other nodes have ended too."""
        coordinator = self.policy.coordinator
        if coordinator is None:
            return
        self._renew_lease()
        for line in coordinator.summary():
            self._say(line)
        if self._watcher is not None:
            failed = coordinator.has_failed_at_start
            self._watcher.finish(self._ranks(), status, failed, is_quiet)

    def close(self) -> None:
        if self._watcher is not None:
            self._watcher.close()
