"""The part of the first node's launcher that gives the orders."""

import argparse
import math
import secrets
from collections.abc import Mapping

from papilio._backend.runtime._step_table import StepTable
from papilio._launch import clock
from papilio._launch.output import say
from papilio._launch.preemption import Notice
from papilio._launch.recovery.rules import (
    Coordinator,
    Limits,
    Phase,
    Report,
)
from papilio._launch.recovery.watcher import Watcher
from papilio._launch.rendezvous import Rendezvous


class FirstNode:
    def __init__(
        self, options: argparse.Namespace, rendezvous: Rendezvous, table: StepTable
    ) -> None:
        limits = Limits(
            options.restarts,
            options.checkpoints,
            options.checkpoint_wait,
            options.join_timeout,
            options.keep_going,
        )
        self.coordinator = Coordinator(secrets.token_hex(8), rendezvous.nodes, limits)
        self.watcher = Watcher(options.checkpoints, table) if options.checkpoints else None
        self._rendezvous = rendezvous
        self._table = table
        self._is_cut_off = False  # so a spare may have taken over the checkpoints

    def begin(self) -> None:
        """Call it while no rank runs. Raises CannotStart."""
        coordinator = self.coordinator
        checkpoint = None
        saved_step = 0
        if self.watcher is not None:
            self._rendezvous.confirm_first_place()  # its successor may be writing a checkpoint
            first_loss = min((loss.step for loss in coordinator.lost.values()), default=math.inf)
            checkpoint, saved_step, _ = self.watcher.settle(
                first_loss, coordinator.failed_to_resume
            )
            if checkpoint is not None:
                say(f"the ranks resume from {checkpoint}")
            elif coordinator.order.attempt.number:
                say("there is no complete checkpoint, so the ranks start from the beginning")
        if coordinator.order.attempt.number:
            self._rendezvous.renew()
        coordinator.begin(clock.now(), checkpoint, saved_step)

    def look(self, reports: Mapping[int, Report | None], pids: list[int]) -> None:
        coordinator = self.coordinator
        at_checkpoint = False
        if self.watcher is not None and coordinator.order.phase is Phase.TRAIN:
            at_checkpoint = self.watcher.look(pids, all_present=not coordinator.lost)
        if self.watcher is not None and pids:
            if coordinator.awaits_checkpoint or coordinator.order.phase is Phase.TERMINATE:
                self.watcher.follow_save(pids)
            coordinator.is_saving = self.watcher.is_saving
        self._is_cut_off = 2 * list(reports.values()).count(None) > len(reports)
        interval = self.watcher.interval if self.watcher else 0.0
        coordinator.look(clock.now(), reports, at_checkpoint, interval)
        self._table.wants_pauses = coordinator.awaits_checkpoint
        if coordinator.order.phase is Phase.TERMINATE:
            self._table.release()
        while coordinator.messages:
            say(coordinator.messages.pop(0))
        if coordinator.may_begin:
            self.begin()

    def leave_at_checkpoint(self, notice: Notice) -> None:
        """Does nothing if the next one is far away."""
        assert self.watcher is not None
        self.watcher.follow_save(())
        if notice.is_worth_waiting(clock.now() + self.watcher.time_to_next, self.watcher.is_saving):
            self.coordinator.leave_at_checkpoint(
                Phase.TERMINATE if notice.is_handled else Phase.KILL
            )
            say(notice.describe_wait())

    def finish(self, status: int, was_stopped: bool) -> None:
        """After a signal, the next start examines what the script has saved on receiving it."""
        for line in self.coordinator.summary():
            say(line)
        if self.watcher is not None and status == 0:
            self.watcher.discard_copy()
        elif self.watcher is not None and not (was_stopped or self._is_cut_off):
            self.watcher.settle()
