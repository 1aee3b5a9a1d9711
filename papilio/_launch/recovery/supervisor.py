"""Applies the rules of recovery on one node. The launcher's thread calls it."""

import argparse
import enum
import time
from collections.abc import Callable, Mapping

from papilio._backend.runtime import _step_table
from papilio._backend.runtime._notes import Note
from papilio._backend.runtime._status import EXIT_ALL_FAILED, CannotStart
from papilio._backend.runtime._step_table import StepTable
from papilio._launch import clock
from papilio._launch.output import say
from papilio._launch.preemption import Notice
from papilio._launch.recovery import flags
from papilio._launch.recovery.exchange import POLL, Exchange
from papilio._launch.recovery.first_node import FirstNode
from papilio._launch.recovery.rules import (
    Attempt,
    Loss,
    Order,
    Phase,
    Report,
    Script,
)
from papilio._launch.rendezvous import Rendezvous

_NEWS = 2.0  # seconds in which news from another node arrives
_SHOWN_BY = {Note.RECOVERS: Script.RECOVERS, Note.OTHER_BACKEND: Script.OTHER_BACKEND}


class Action(enum.Enum):
    """What the launcher does with all of its ranks."""

    START = enum.auto()
    TERMINATE = enum.auto()
    KILL = enum.auto()


class Supervisor:
    def __init__(self, options: argparse.Namespace, rendezvous: Rendezvous) -> None:
        self.arguments: list[str] = []  # that the script gets in addition
        self._options = options
        self._ranks = rendezvous.ranks
        self._table = StepTable.create(watches_checkpoints=bool(options.checkpoints))
        self._script = Script.UNKNOWN
        self._lost: dict[int, Loss] = {}
        self._outside: set[int] = set()  # restarted ranks that the survivors would have to admit
        self._phase = Phase.TRAIN  # that this node has carried out
        self._attempt = Attempt("", 0)  # to which its ranks belong
        self._order = Order(self._attempt, 0, None)
        self._first = FirstNode(options, rendezvous, self._table) if 0 in self._ranks else None
        self._exchange: Exchange | None = None
        if len(rendezvous.nodes) > 1:
            self._exchange = Exchange(rendezvous, options.node_timeout)
        self._rendezvous = rendezvous
        self._step = 0
        self._stepped_at = clock.now()
        self._notice: Notice | None = None

    def begin(self, interrupted: Callable[[], object]) -> bool:
        """Returns whether this node's ranks start now. Raises CannotStart."""
        exchange = self._exchange
        if self._first is not None:
            self._first.begin()
        if exchange is not None:
            exchange.order = self._first.coordinator.order if self._first else None
            exchange.start()
        while (order := self._newest_order()) is None:
            self._rendezvous.require_place()
            if interrupted():
                raise KeyboardInterrupt
            if self._has_lost_first_node():
                raise CannotStart("the first node does not answer; run the same Papilio on all")
            time.sleep(POLL)
        self._enter(order)
        if self._first is not None and self._rendezvous.generation:
            self._script = self._script_of_others()
            return not self.is_active  # otherwise, the others must first stop their ranks
        if self.is_active and (order.has_trained or order.phase is not Phase.TRAIN):
            self._lost = dict.fromkeys(self._ranks, Loss(None, 0))
            say("the job has trained on without this node, whose ranks wait for the next restart")
        return not self._lost

    def _script_of_others(self) -> Script:
        assert self._exchange is not None
        deadline = clock.now() + _NEWS
        while not (reports := self._exchange.reports()) and clock.now() < deadline:
            time.sleep(POLL / 4)
        return max((report.script for report in reports.values() if report), default=Script.UNKNOWN)

    def _newest_order(self) -> Order | None:
        if self._first is not None:
            return self._first.coordinator.order
        return self._exchange.order if self._exchange else None

    def _has_lost_first_node(self) -> bool:
        if self._first is not None or self._exchange is None:
            return False
        return clock.now() - self._exchange.heard_at > self._options.join_timeout

    def _enter(self, order: Order) -> None:
        if order.checkpoint and not flags.matches(self._options.checkpoints, order.checkpoint):
            raise CannotStart(
                f"the first node resumes from {order.checkpoint!r}, which does not match this "
                "node's --checkpoints; give all nodes the same flags"
            )
        self.arguments = flags.resume_arguments(self._options, order.checkpoint)
        self._order = order
        self._attempt = order.attempt
        self._phase = Phase.TRAIN
        self._lost = {}
        self._outside = set()
        self._stepped_at = clock.now()
        self._table.clear()

    @property
    def variables(self) -> dict[str, str]:
        """Valid after ``begin()``."""
        return {_step_table.VARIABLE: self._table.path if self._order.restarts else ""}

    @property
    def restarts(self) -> int:
        """How often all ranks have restarted."""
        return self._attempt.number - 1

    @property
    def _known_script(self) -> Script:
        has_trained = any(self._table.tick(rank) > 1 for rank in self._ranks)
        return max(self._script, self._order.script, Script(has_trained))

    @property
    def is_active(self) -> bool:
        """Whether the script's ranks restart all together, and not one by one."""
        is_stopping = self._order.phase is not Phase.TRAIN
        return bool(self._order.restarts) and (self._known_script.needs_recovery or is_stopping)

    @property
    def is_stopping(self) -> bool:
        return self._phase is not Phase.TRAIN

    @property
    def is_ending(self) -> bool:
        return self._order.is_ending

    @property
    def has_losses(self) -> bool:
        return bool(self._lost or (self._first and self._first.coordinator.lost))

    @property
    def is_saving(self) -> bool:
        return bool(self._first and self._first.watcher and self._first.watcher.is_saving)

    @property
    def stalled_for(self) -> float:
        """The seconds since a rank of this node has begun an optimizer step."""
        return clock.now() - self._stepped_at

    @property
    def status(self) -> int | None:
        """The job's exit status, once an active supervisor has ended it."""
        return self._order.status if self._order.phase is Phase.END else None

    @property
    def next_look(self) -> float | None:
        if self._first is not None and self._first.watcher is not None and not self.is_stopping:
            return min(self._first.watcher.next_look, time.monotonic() + POLL)
        is_waiting = self._exchange is not None or self._lost or self.is_stopping
        return time.monotonic() + POLL if is_waiting and self._order.restarts else None

    def on_note(self, rank: int, note: Note) -> None:
        is_news = note is Note.RECOVERS and self._script is not Script.RECOVERS
        if is_news and self._first and self._options.checkpoints:
            say(
                "the script uses attach(), leader() or reconfigure, so single ranks restart, and "
                "the launcher does not wait for --checkpoints"
            )
        self._script = max(self._script, _SHOWN_BY.get(note, Script.UNKNOWN))
        if note is Note.OUTSIDE:
            self._outside.add(rank)
        elif note is Note.MEMBER:
            self._outside.discard(rank)
            self._lost.pop(rank, None)

    def on_exit(self, rank: int, status: int) -> None:
        if status > 0 and rank in self._outside:  # also a script without an optimizer shows this
            self._script = max(self._script, Script.UNMODIFIED)
        if status != 0 and not self.is_stopping:
            self._lost.setdefault(rank, Loss(status, self._table.tick(rank) // 2))

    def look(self, pids: Mapping[int, int]) -> Action | None:
        """``pids`` has the running ranks. Raises CannotStart."""
        step = max(self._table.tick(rank) for rank in self._ranks) // 2
        if step != self._step:
            self._step = step
            self._stepped_at = clock.now()
        report = Report(self._attempt, self._known_script, step, tuple(pids), dict(self._lost))
        exchange = self._exchange
        if self._first is not None:
            others = exchange.reports() if exchange else {}
            self._first.look(others | {0: report}, list(pids.values()))
        order = self._newest_order() or self._order
        if exchange is not None:
            exchange.report = report
            exchange.order = order if self._first else exchange.order
        if self.is_active and self.status is None and self._has_lost_first_node():
            say("the first node has not returned; start all nodes again to continue")
            order = order._replace(phase=Phase.END, status=EXIT_ALL_FAILED)
        return self._follow(order) if self.status is None else None

    def _follow(self, order: Order) -> Action | None:
        is_same_launcher = order.attempt.launcher == self._attempt.launcher
        if order.phase is Phase.TRAIN and is_same_launcher and order.attempt != self._attempt:
            self._enter(order)
            return Action.START
        self._order = order
        if order.phase is not Phase.TRAIN or not self.is_active:
            self._attempt = order.attempt
        if order.phase <= self._phase:
            return None
        self._phase = order.phase
        return Action.TERMINATE if order.phase is Phase.TERMINATE else Action.KILL

    def on_job_restart(self) -> None:
        """The launcher restarts all ranks of a script for which this supervisor is not active."""
        assert self._first is not None
        self._first.begin()
        self._enter(self._first.coordinator.order)

    def postpones_stop(self, grace: float, is_handled: bool) -> bool:
        """Whether the ranks train on after SIGTERM, because the steps since the last checkpoint
        would be lost. They are not lost if only a node other than the first one stops."""
        if not self._options.checkpoints:
            return False
        if self._notice is None:
            self._notice = Notice(clock.now(), grace, is_handled)
            if self._first is not None and self._order.has_trained and not self.is_stopping:
                self._first.leave_at_checkpoint(self._notice)
        if self._notice.has_expired(clock.now()) and not self.is_stopping:
            return False
        order = self._newest_order() or self._order
        return order.is_leaving or (not self._first and clock.now() - self._notice.received < _NEWS)

    def leave(self, pids: list[int]) -> None:
        """The launcher was told to stop, so the other nodes must not count on this one."""
        self._table.wants_pauses = False
        self._table.release()
        if self._exchange is not None:
            self._exchange.report = None
        if self._first is not None and self._first.watcher is not None:
            self._first.watcher.follow_save(pids)

    def finish(self, status: int, was_stopped: bool) -> None:
        if self._first is not None:
            self._first.finish(status, was_stopped)

    def close(self) -> None:
        if self._exchange is not None and self._exchange.is_alive():
            self._exchange.close()
        self._table.close()
