"""Decides when a node's ranks start and stop. It is a pure state machine with one budget.

All ranks restart together, as the first node's coordinator orders. Only once the script has created
a job with several replicas does each launcher restart single ranks.
"""

import dataclasses
import enum
from collections.abc import Mapping
from typing import NamedTuple

from papilio._backend.runtime._status import EXIT_ALL_FAILED
from papilio._launch.nodes.orders import Attempt, Exit, Order, Phase, Report, Script
from papilio._launch.preemption import Notice
from papilio._launch.recovery.budget import FORGIVEN, Budget, Restart
from papilio._launch.recovery.coordinator import Coordinator, Limits, Saves, lost_ranks, ranks_of

_NEWS = 2.0  # seconds in which news from another node arrives


class Facts(NamedTuple):
    """What the launcher sees besides exits and notes."""

    step: int = 0  # the highest one of this node's ranks
    lacking_step: int = 0
    reports: Mapping[int, Report | None] = {}  # on the first node, those of the others
    order: Order | None = None  # on the others; None while the first node is missing
    saves: Saves = Saves()
    missed: Mapping[int, int] = {}


class Action(enum.Enum):
    PREPARE = enum.auto()  # choose a checkpoint and renew the store; then call begin()
    START_ALL = enum.auto()
    START_DUE = enum.auto()  # the ranks of take_due()
    TERMINATE = enum.auto()
    KILL = enum.auto()


@dataclasses.dataclass
class _Rank:
    started: float
    is_running: bool = True
    exit: Exit | None = None  # if it has ended by itself
    is_member: bool = True  # its current or next process
    is_pending: bool = False  # it has failed, and its restart is undecided
    is_owed: bool = False  # it was granted a restart, and has not been admitted since
    due: float | None = None  # of its next start


class Policy:
    def __init__(
        self, now: float, name: str, place: int | range, limits: Limits, is_successor: bool = False
    ) -> None:
        """In a job with invitations, ``place`` has the ranks, which need nobody's order."""
        self.messages: list[str] = []  # for the caller to take
        self.order = Order(Attempt("", 0), (0,), limits.restarts)  # that its ranks follow
        self.ranks = place if isinstance(place, range) else range(0)
        self.has_given_up = False  # on a rank of a job
        self._place = None if isinstance(place, range) else place
        self._limits = limits
        self._budget = Budget(limits.nproc, limits.restarts)
        self.coordinator = (
            Coordinator(now, name, limits, self._budget, is_successor) if place == 0 else None
        )
        self._script = Script.RECOVERS if self._place is None else Script.PLAIN
        self._states: dict[int, _Rank] = {}
        self._phase = Phase.TRAIN  # that this node has carried out
        self._facts = Facts()
        self._ordered_at = now
        self._notice: Notice | None = None  # of SIGTERM
        self._has_left = False
        self._needs_members = False  # a program without a Papilio group may not
        self._has_checkpoints = False
        self._came_too_late = False
        self._all_due: float | None = None  # of a job's new start

    @property
    def restarts_singly(self) -> bool:
        has_job = Script.RECOVERS in (self._script, self.order.script)
        return has_job and self._phase is Phase.TRAIN

    @property
    def follows_orders(self) -> bool:
        return bool(self.order.restarts) and not self.restarts_singly

    @property
    def is_stopping(self) -> bool:
        return self._phase is not Phase.TRAIN or self._all_due is not None

    @property
    def status(self) -> int | None:
        """The exit status of the whole job, if the first node has ended it."""
        return self.order.status if self._phase is Phase.END else None

    @property
    def _running(self) -> tuple[int, ...]:
        return tuple(rank for rank, state in self._states.items() if state.is_running)

    @property
    def _exits(self) -> dict[int, Exit]:
        return {rank: state.exit for rank, state in self._states.items() if state.exit}

    @property
    def lost(self) -> dict[int, Exit]:
        """The lost ranks of which this node knows."""
        others = self.coordinator.lost if self.coordinator else {}
        return others | lost_ranks(self._exits, self._facts.lacking_step)

    @property
    def has_lacked_ranks(self) -> bool:
        """Whether the last step has lacked a rank of any node."""
        return 0 < self._facts.lacking_step == self._facts.step

    @property
    def report(self) -> Report:
        return Report(
            self.order.attempt,
            self.order.places,
            max(self._script, self.order.script),
            self._facts.step,
            self._facts.lacking_step,
            self._running,
            self._exits,
            self._facts.missed,
            self._has_left,
        )

    @property
    def next_due(self) -> float | None:
        times = [self._all_due, *(state.due for state in self._states.values())]
        return min((time for time in times if time is not None), default=None)

    @property
    def has_work(self) -> bool:
        """Whether a rank runs or will run."""
        if self._running or self._has_left or self._phase is Phase.END:
            return bool(self._running)
        return self.follows_orders or not self._states or self.next_due is not None

    def on_script(self, script: Script) -> None:
        is_news = script is Script.RECOVERS and self._script is not script
        if is_news and self.coordinator and self._limits.pattern:
            self.messages.append(
                "the script uses attach(), DiLoCo or reconfigure, so single ranks restart, and "
                "the launcher does not wait for --checkpoints"
            )
        self._script = max(self._script, script)

    def on_member(self, rank: int) -> None:
        state = self._states[rank]
        state.is_member, state.is_owed, state.exit = True, False, None

    def on_outside(self) -> None:
        """A restarted rank needs a member to admit it."""
        self._needs_members = True

    def on_checkpoints(self) -> None:
        """The job resumes from a checkpoint of its own when it starts again."""
        self._has_checkpoints = True

    def on_exit(self, now: float, rank: int, ended: Exit, is_final: bool = False) -> Restart | None:
        """Returns the restart of that rank alone. ``is_final`` forbids one."""
        state = self._states[rank]
        state.is_running = False
        if self.is_stopping:
            return None
        state.exit = ended
        state.is_pending = ended.status != 0 and not (is_final or self._has_left)
        if ended.status == 0:
            state.is_member = state.is_owed = False
        return self._grant(now, rank) if state.is_pending and self.restarts_singly else None

    def _grant(self, now: float, rank: int) -> Restart | None:
        state = self._states[rank]
        assert state.exit is not None
        own = range(rank - self.ranks.start, rank - self.ranks.start + 1)
        if state.is_member and now - state.started >= FORGIVEN:
            self._budget.reset(own)
        self._came_too_late |= not state.is_member and self._any_finished
        state.is_member = state.is_pending = False
        restart = self._budget.take(own, state.exit.status, now - state.started)
        if restart is None:
            self.has_given_up = True
        else:
            state.is_owed, state.due = True, now + restart.pause
        return restart

    @property
    def _any_finished(self) -> bool:
        return any(ended.status == 0 for ended in self._exits.values())

    def postpones_stop(self, notice: Notice, next_save: float, is_saving: bool) -> bool:
        """Whether the ranks train on after SIGTERM, because the steps since the last checkpoint
        would be lost. They are not lost if only a node other than the first one stops. ``notice``
        has the current time, and the first call's counts."""
        saves_at_once = self.report.script is Script.ONE_REPLICA
        if saves_at_once or not (self._limits.pattern and self.follows_orders and self._running):
            return False
        now = notice.received
        if self._notice is None:
            self._notice = notice
            is_training = self.order.has_trained and not self.is_stopping
            if self.coordinator and is_training and notice.is_worth_waiting(next_save, is_saving):
                phase = Phase.TERMINATE if notice.is_handled else Phase.KILL
                self.coordinator.leave_at_checkpoint(phase)
                self.messages.append(notice.describe_wait())
        if self._notice.has_expired(now) and not self.is_stopping:
            return False
        if self.coordinator:
            return self.coordinator.order.is_leaving
        return self.order.is_leaving or now - self._notice.received < _NEWS

    def leave(self) -> None:
        """The launcher stops its ranks, and starts none again."""
        self._has_left = True

    def look(self, now: float, facts: Facts) -> Action | None:
        self._facts = facts
        if self._has_left:
            return None
        if self._place is None:
            return self._restart_singly(now) if self._states else self._start_all(now)
        order = facts.order
        if coordinator := self.coordinator:
            coordinator.look(now, {**facts.reports, 0: self.report}, facts.saves)
            self.messages += coordinator.take_messages()
            if coordinator.may_begin and self._notice is None:
                return Action.PREPARE
            order = coordinator.order
        if self._phase is Phase.END:
            return None
        action = self._miss_first_node(now) if order is None else self._follow(now, order)
        return action or (self._restart_singly(now) if self.restarts_singly else None)

    def begin(self, now: float, checkpoint: str | None, saved_in: int, saved_step: int) -> None:
        """Answers PREPARE, after which all ranks start. The checkpoint is from that step of the
        attempt ``saved_in``."""
        assert self.coordinator is not None
        self.coordinator.begin(now, checkpoint, saved_in, saved_step)
        self.messages += self.coordinator.take_messages()
        self._enter(now, self.coordinator.order)

    def _miss_first_node(self, now: float) -> Action | None:
        """Without rank 0, the ranks of a plain script could only damage its checkpoints."""
        if self._states and not self.follows_orders:
            self._ordered_at = now
            return None
        if now - self._ordered_at > self._limits.node_wait:
            self.messages.append("the first node does not answer; start all nodes again")
            self.order = self.order._replace(status=EXIT_ALL_FAILED)
            return self._stop(Phase.END)
        if self._running and not self.is_stopping:
            self.messages.append(
                "the first node is lost, so this node's ranks stop and wait for it"
            )
            return self._stop(Phase.TERMINATE)
        return None

    def _follow(self, now: float, order: Order) -> Action | None:
        self._ordered_at = now
        is_new = order.attempt != self.order.attempt
        has_new_leader = order.attempt.launcher != self.order.attempt.launcher
        if self._states and has_new_leader and not self.follows_orders:
            if order.phase is Phase.TRAIN:  # the first node has returned, and its ranks rejoin
                self.order = order._replace(script=self.report.script)
            return None
        if order.phase is not Phase.TRAIN:
            if order.status and not self.coordinator:
                self.messages.append("the first node has ended the job; its log says why")
            self.order = order
            return self._stop(order.phase)
        # Ranks that wait for a restart of all can rejoin once the script has created a job.
        is_waiting = self.ranks and (self._phase is not Phase.TRAIN or not self._states)
        if not (is_new or (is_waiting and order.script is Script.RECOVERS)):
            self.order = order
            return None
        return None if self._running or self._notice is not None else self._enter(now, order)

    def _stop(self, phase: Phase) -> Action | None:
        if phase <= self._phase:
            return None
        self._phase = phase
        for state in self._states.values():
            state.due = None
        return Action.TERMINATE if phase is Phase.TERMINATE else Action.KILL

    def _enter(self, now: float, order: Order) -> Action | None:
        assert self._place is not None
        self.order = order
        self._phase = Phase.TRAIN
        self._states = {}
        self._facts = Facts()
        self.ranks = ranks_of(order, self._place, self._limits.nproc)
        if not self.coordinator:
            self._budget.reset(self._budget.everybody, order.used)
        if self.ranks and not (self.follows_orders and order.has_trained):
            return self._start_all(now)
        self.messages.append("the job runs without this node, whose ranks wait for a restart")
        return None

    def _start_all(self, now: float) -> Action:
        self._states = {rank: _Rank(now) for rank in self.ranks}
        self.has_given_up = self._came_too_late = False
        self._all_due = None
        return Action.START_ALL

    def _restart_singly(self, now: float) -> Action | None:
        for rank, state in self._states.items():
            if state.is_pending:  # it has failed before the others have created their job
                self._grant(now, rank)
        if self._all_due is None and self._job_must_restart():
            self.messages.append(
                "no running rank has the job's state, so all ranks start again; they resume from "
                "the newest checkpoint or snapshot if the job has one"
            )
            self._all_due = max(state.due or now for state in self._states.values())
            for state in self._states.values():
                state.due = None
            return Action.KILL
        if self._all_due is not None:
            return Action.PREPARE if now >= self._all_due and not self._running else None
        return Action.START_DUE if self.next_due is not None and now >= self.next_due else None

    def _job_must_restart(self) -> bool:
        """Whether a restarted rank has no member left to join. Each rank that has failed has used
        a restart for that already."""
        states = self._states.values()
        has_all_ranks = self.coordinator is not None and len(self.order.places) == 1
        if not has_all_ranks or any(one.is_member for one in states):
            return False
        if not any(one.is_owed for one in states) or (self._running and not self._needs_members):
            return False
        # Without checkpoints, a job that some ranks have finished would train from step 0 again.
        return not self._any_finished or (self._has_checkpoints and self._came_too_late)

    def take_due(self, now: float, may_start: bool = True) -> list[int]:
        """Returns the ranks that rejoin the running job now."""
        due = [r for r, one in self._states.items() if one.due is not None and one.due <= now]
        for rank in due:
            state = self._states[rank]
            state.due, state.is_running, state.started = None, may_start, now
        return due
