"""The first node's part of the restart policy: when all ranks restart, and on which nodes.

The rules are pure. They rest once the script has created a job whose ranks restart one by one.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from papilio._backend.runtime._status import EXIT_ALL_FAILED, EXIT_SOME_FAILED
from papilio._launch.nodes.orders import Attempt, Exit, Order, Phase, Report, Script
from papilio._launch.recovery.budget import FORGIVEN, Budget

CHECKPOINT_WAIT = 1800.0  # seconds, or twice the time between the last two checkpoints
LAST_CALL = 30.0  # seconds for further nodes, once the fewest have arrived
_RAN_ON = "other nodes have run on without rank 0, so all ranks restart"


class Limits(NamedTuple):
    restarts: int
    nproc: int
    nodes: int = 1
    fewest_nodes: int = 1
    pattern: str | None = None  # of the checkpoints
    checkpoint_wait: float | None = None
    node_wait: float = 600.0  # seconds
    last_call: float = LAST_CALL
    keep_going: bool = False


class Saves(NamedTuple):
    """What the launcher knows of the script's checkpoints."""

    at_checkpoint: bool = False  # rank 0 has paused at the first step after a complete one
    is_saving: bool = False  # the files of one are growing
    needs_all_ranks: bool = False  # so the survivors of a loss cannot write one
    interval: float = 0.0  # seconds between the last two


class Absence(NamedTuple):
    """Steps that are part of the result, and that lacked a rank."""

    attempt: int
    first: int
    last: int
    rank: int


def named(ranks: Collection[int]) -> str:
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, sorted(ranks)))}"


def lost_ranks(exits: Mapping[int, Exit], lacking_step: int) -> dict[int, Exit]:
    """Whatever its status, a rank is lost once the others have made a step without it."""
    return {r: one for r, one in exits.items() if one.status != 0 or one.step < lacking_step}


def ranks_of(order: Order, place: int, nproc: int) -> range:
    if place not in order.places:
        return range(0)
    first = order.places.index(place) * nproc
    return range(first, first + nproc)


class Coordinator:
    def __init__(
        self, now: float, launcher: str, limits: Limits, budget: Budget, is_successor: bool
    ) -> None:
        """``is_successor`` says that this node has replaced another first node."""
        everybody = tuple(range(limits.nodes))
        self.order = Order(Attempt(launcher, 0), everybody, limits.restarts, phase=Phase.KILL)
        self.lost: dict[int, Exit] = {}
        self.step = 0  # the highest one of this attempt
        self.awaits_checkpoint = False
        # Ranks of an earlier first node may still be writing to the checkpoints.
        needs_roll_call = is_successor or limits.pattern or limits.fewest_nodes < limits.nodes
        self.may_begin = not needs_roll_call  # no rank runs, and the next attempt is due
        self._limits = limits
        self._budget = budget
        self._messages: list[str] = []
        self._absences: list[Absence] = []
        self._next_places = everybody
        self._steps_of_nodes: dict[int, int] = {}
        self._missed: dict[int, int] = {}  # the first step that has lacked each rank
        self._began = self._stepped_at = self._due = now
        self._waiting_since: float | None = now
        self._most_present = 0
        self._said = ""
        self._leaving_phase = Phase.KILL
        self._final_status: int | None = None  # with which the job ends once its ranks have stopped

    @property
    def has_failed_at_start(self) -> bool:
        """With errors of the script, and not because a rank was killed."""
        return not self.step and {one.is_error for one in self.lost.values()} == {True}

    def begin(self, now: float, checkpoint: str | None, saved_in: int, saved_step: int) -> None:
        """The checkpoint is from that step of the attempt ``saved_in``, or from an earlier job."""
        self._note_absences(saved_step)
        self._absences = [
            absence._replace(last=min(absence.last, saved_step))
            if absence.attempt == saved_in
            else absence
            for absence in self._absences
            if (absence.attempt, absence.first) <= (saved_in, saved_step)
        ]
        order, used = self.order, self._budget.used
        if len(self._next_places) != len(order.places):
            count = len(self._next_places)
            self._messages.append(f"the ranks start on {count} of {self._limits.nodes} nodes")
        attempt = order.attempt._replace(number=order.attempt.number + 1)
        self.order = Order(
            attempt, self._next_places, order.restarts, used, checkpoint, script=order.script
        )
        self.lost = {}
        self.step = 0
        self.may_begin = False
        self._steps_of_nodes, self._missed = {}, {}
        self._began = self._stepped_at = now
        self._waiting_since = None
        self._said = ""

    def refuse(self, now: float, why: str, status: int) -> None:
        """Ends the job, because it cannot go on without a risk to its checkpoints."""
        self._say(why)
        self.may_begin = False
        self._final_status = status
        self._stop(now, Phase.KILL)

    def take_messages(self) -> list[str]:
        messages, self._messages = self._messages, []
        return messages

    def leave_at_checkpoint(self, phase: Phase) -> None:
        self._leaving_phase = phase
        self.order = self.order._replace(is_leaving=True)

    def _note_absences(self, last: int) -> None:
        number = self.order.attempt.number
        for rank, one in sorted(self.lost.items()):
            # A rank may die after it has sent its gradients, and before it begins their step.
            first = one.step + (2 if self._missed.get(rank) == one.step + 2 else 1)
            if first <= last:
                self._absences.append(Absence(number, first, last, rank))

    def _say(self, text: str) -> None:
        if text != self._said:
            self._said = text
            self._messages.append(text)

    def look(self, now: float, reports: Mapping[int, Report | None], saves: Saves) -> None:
        """``reports`` has None for a place whose launcher has fallen silent or has exited, and
        lacks those that have never reported."""
        heard = {place: report for place, report in reports.items() if report is not None}
        script = max(self.order.script, *(report.script for report in heard.values()))
        self.order = order = self.order._replace(script=script)
        self.awaits_checkpoint = False
        staying = {place: report for place, report in heard.items() if not report.is_leaving}
        current = {p: report for p, report in staying.items() if report.attempt == order.attempt}
        if order.phase is Phase.END or self.may_begin:
            return
        if order.phase is not Phase.TRAIN:
            return self._await_stop(now, heard, current)
        if script is Script.RECOVERS or not order.restarts:
            return
        if any(self._is_foreign(report) and report.running for report in heard.values()):
            self._say(_RAN_ON)
            return self._stop(now, Phase.KILL)
        silent = sorted((reports.keys() - staying.keys()) & set(order.places))
        newcomers = sorted(current.keys() - set(order.places))
        current = {place: current[place] for place in order.places if place in current}
        running = self._count(now, current, silent)
        has_ended = not running and len(current) + len(silent) == len(order.places)
        has_finished = 0 not in running and 0 not in self.lost
        is_alone = len(running) == 1 < self._size and len(reports) >= len(order.places)
        self.order = self.order._replace(is_ending=has_finished or is_alone)
        if now - self._began >= FORGIVEN:
            self._budget.reset(self._budget.everybody)
        if has_finished:
            self._finish(now, has_ended, bool(running))
        elif order.is_leaving:
            self._leave(now, saves)
        elif self.lost and script is Script.ONE_REPLICA:
            self._restart_replica(now, is_saving=len(staying) < len(heard))
        elif self.lost:
            has_enough_nodes = len(current) + len(newcomers) >= self._limits.fewest_nodes
            self._recover(now, [] if has_enough_nodes else silent, has_ended, saves)
        elif newcomers and script is not Script.ONE_REPLICA:
            self._grow(now, newcomers[0], saves)

    def _is_foreign(self, report: Report) -> bool:
        """Whether an earlier first node has started those ranks."""
        return report.attempt.launcher != self.order.attempt.launcher

    @property
    def _size(self) -> int:
        return len(self.order.places) * self._limits.nproc

    def _count(self, now: float, current: Mapping[int, Report], silent: list[int]) -> set[int]:
        """Returns the running ranks. A node can report only on its own ones."""
        steps = self._steps_of_nodes
        steps |= {place: max(one.step, steps.get(place, 0)) for place, one in current.items()}
        if (step := max(steps.values(), default=0)) != self.step:
            self.step, self._stepped_at = step, now
        self.order = self.order._replace(has_trained=step > 0)
        running: set[int] = set()
        exits = {}
        for place in [*silent, *current]:
            vanished = Exit(None, steps.get(place, 0))
            for rank in ranks_of(self.order, place, self._limits.nproc):
                if place in silent:
                    exits[rank] = vanished
                elif rank in current[place].running:
                    running.add(rank)
                else:
                    one = current[place].exits.get(rank, vanished)
                    exits[rank] = vanished if one.status is None else one
        for report in current.values():
            self._missed = {**report.missed, **self._missed}
            exits |= {r: Exit(None, report.missed[r] - 1) for r in running & report.missed.keys()}
        self.lost = lost_ranks(exits, max(report.lacking_step for report in current.values()))
        return running

    @property
    def _may_restart(self) -> bool:
        return self._budget.used < self._budget.limit and not self.order.is_leaving

    def _finish(self, now: float, has_ended: bool, any_running: bool) -> None:
        """What a script evaluates or predicts at its end lacks the share of a lost rank."""
        limits = self._limits
        is_complete = not self.lost or limits.keep_going
        cause = f"the script has ended without {named(self.lost)}, so its outputs may be incomplete"
        if not is_complete and self._may_restart:
            self._restart(now, Phase.TERMINATE, f"{cause}; all ranks restart")
        elif has_ended and is_complete:
            self._end(0)
        elif has_ended:
            self._say(
                f"{cause}; start it again from its checkpoint, or accept that with --keep-going"
            )
            self._end(EXIT_SOME_FAILED)
        elif not any_running and now - self._began > limits.node_wait:
            self._say("the ranks of this node have finished, but another node has never started")
            self._end(EXIT_SOME_FAILED)

    def _leave(self, now: float, saves: Saves) -> None:
        if saves.at_checkpoint:
            self._say("the checkpoint is complete, so the ranks stop")
            self._note_absences(self.step - 1)
            self._stop(now, self._leaving_phase)
        elif self.lost and self._why_at_once(saves):
            self._stop(now, Phase.TERMINATE)
        else:
            self.awaits_checkpoint = True

    def _why_at_once(self, saves: Saves) -> str | None:
        lost = self.lost.values()
        if self.order.script is Script.OTHER_BACKEND:
            return "only --backend papilio lets the others continue"
        if 0 in self.lost:
            return "scripts save on rank 0"
        if len(lost) > 1 and any(one.is_error for one in lost):
            return "the survivors cannot continue"
        if not self.step or any(one.status is not None and not one.step for one in lost):
            return "the training had not begun"
        if self._limits.pattern is None and not self._limits.keep_going:
            return "only with --checkpoints can the others train on until their next checkpoint"
        if saves.needs_all_ranks:
            return "the script's checkpoints need a file from each rank"
        return None

    def _recover(self, now: float, awaited: list[int], has_ended: bool, saves: Saves) -> None:
        """The ranks cannot restart without the nodes at the places ``awaited``."""
        limits = self._limits
        lost = f"{named(self.lost)} {'are' if len(self.lost) > 1 else 'is'} lost"
        why = self._why_at_once(saves)
        if limits.keep_going and not self._may_restart:
            if has_ended:
                self._end(0 if len(self.lost) < self._size else EXIT_ALL_FAILED)
            else:
                self._say(f"{lost} and no restart is left, so the others train on to the end")
        elif why and self._may_restart:
            self._restart(now, Phase.TERMINATE, f"{lost}, so all ranks restart at once: {why}")
        elif why:
            self._give_up(now, Phase.TERMINATE, f"{lost} and no restart is left, so the job ends")
        elif limits.pattern is None:
            self._say(f"{lost}, and the others train on to the end (--keep-going)")
        elif awaited and self._may_restart:
            self._waiting_since = None
            self._say(
                f"{lost}; the others train on until node {awaited[0]} is started again or replaced"
            )
        elif outcome := self._await_checkpoint(now, lost, saves):
            phase, cause = outcome
            if self._may_restart:
                return self._restart(now, phase, f"{cause}, so all ranks restart")
            self._note_absences(self.step - 1 if phase is Phase.KILL else 0)
            self._give_up(now, phase, f"{cause} and no restart is left, so the job ends")

    def _restart_replica(self, now: float, is_saving: bool) -> None:
        """The survivors have nothing to save, and NCCL would let them wait for the lost ranks.
        But they all write a checkpoint with a node that has got SIGTERM."""
        lost = f"{named(self.lost)} {'are' if len(self.lost) > 1 else 'is'} lost"
        if self._may_restart:
            phase = Phase.TERMINATE if is_saving else Phase.KILL
            self._restart(now, phase, f"{lost}, so all ranks restart: they hold one model together")
        else:
            self._give_up(now, Phase.TERMINATE, f"{lost} and no restart is left, so the job ends")

    def _grow(self, now: float, place: int, saves: Saves) -> None:
        """A further node uses up no restart."""
        news = f"node {place} has arrived"
        if self._limits.pattern is None or not self.step or self.order.script:
            outcome: tuple[Phase, str] | None = (Phase.TERMINATE, news)
        else:
            outcome = self._await_checkpoint(now, news, saves)
        if outcome:
            self._say(f"{outcome[1]}, so all ranks restart with more nodes")
            self._stop(now, outcome[0])

    def _await_checkpoint(self, now: float, news: str, saves: Saves) -> tuple[Phase, str] | None:
        """Returns how and why the ranks stop, once the wait is over."""
        if saves.at_checkpoint:
            return Phase.KILL, "the checkpoint is complete"
        limit = self._limits.checkpoint_wait
        if limit is None:
            limit = max(CHECKPOINT_WAIT, 2 * saves.interval)
        if self._waiting_since is None:
            self._waiting_since = now
        self._say(
            f"{news}; the others train on for up to {limit:.0f} s, until the script has "
            f"written its next checkpoint to {self._limits.pattern}"
        )
        if now - self._waiting_since < limit or saves.is_saving:
            self.awaits_checkpoint = True
            return None
        cause = f"no checkpoint came within {limit:.0f} s (--checkpoint-wait)"
        if now - self._stepped_at > limit / 2 > 0:
            cause += f", and no step has ended for {now - self._stepped_at:.0f} s"
        return Phase.TERMINATE, cause

    def _restart(self, now: float, phase: Phase, text: str) -> None:
        # The errors of a replica's survivors follow from a kill, and do not repeat.
        cause = min if self.order.script is Script.ONE_REPLICA else max
        status = cause((one.status or 0 for one in self.lost.values()), default=0)
        restart = self._budget.take(self._budget.everybody, status, now - self._began)
        assert restart is not None
        self._due = now + restart.pause
        pause = f" in {restart.pause:g} s" if restart.pause else ""
        self._say(f"{text} (restart {restart.number} of {self._budget.limit}{pause})")
        self._stop(now, phase)

    def _give_up(self, now: float, phase: Phase, text: str) -> None:
        self._say(f"{text}; the same command starts it again")
        self._final_status = EXIT_ALL_FAILED
        self._stop(now, phase)

    def _stop(self, now: float, phase: Phase) -> None:
        self.order = self.order._replace(phase=phase)
        self._most_present = 0
        self._waiting_since = now

    def _await_stop(
        self, now: float, heard: Mapping[int, Report], current: Mapping[int, Report]
    ) -> None:
        """A node that has not stopped its ranks could take the new store for its own."""
        limits, order = self._limits, self.order
        is_first = not order.attempt.number
        running = [report for report in heard.values() if report.running]
        for place, report in current.items():  # the cause may be reported after its effects
            ranks = ranks_of(order, place, limits.nproc)
            self.lost |= lost_ranks({r: e for r, e in report.exits.items() if r in ranks}, 0)
        has_job = order.script is Script.RECOVERS and self._final_status is None
        if has_job and (is_first or running) and all(map(self._is_foreign, running)):
            # This node returns to a running job, which keeps its nodes.
            self._next_places = running[0].places if running else order.places
            self.may_begin = True
            return
        if is_first and any(self._is_foreign(one) and one.step for one in heard.values()):
            self._say(_RAN_ON)
        if order.is_leaving or running:
            return
        if self._final_status is not None:
            return self._end(self._final_status, is_result=False)
        fewest = limits.fewest_nodes
        keeps_nodes = order.script is Script.ONE_REPLICA and not is_first  # they have its snapshots
        if keeps_nodes:
            current = {place: current[place] for place in order.places if place in current}
            fewest = len(order.places)
        if len(current) > self._most_present:  # the limits count from the latest arrival
            self._most_present = len(current)
            self._waiting_since = now
        waited = now - (self._waiting_since or 0.0)
        missing = [place for place in range(limits.nodes) if place not in current]
        # After a loss, only a node that still answers is worth the wait.
        expected = [p for p in missing if is_first or (p in heard and not heard[p].is_leaving)]
        if keeps_nodes:
            missing, expected = [place for place in missing if place in order.places], []
        if len(current) >= fewest and (not expected or waited > limits.last_call):
            self._next_places = tuple(sorted(current))
            self.may_begin = now >= self._due
        elif waited > limits.node_wait:
            what = "started" if is_first else "returned"
            self._say(f"node {missing[0]} has not {what}; start all nodes again to continue")
            self._end(EXIT_ALL_FAILED, is_result=False)
        elif waited > 5:
            limit = limits.node_wait if len(current) < fewest else limits.last_call
            self._say(f"waiting up to {limit:g} s for node {missing[0]}")

    def _end(self, status: int, is_result: bool = True) -> None:
        self._note_absences(self.step if is_result else 0)
        self.order = self.order._replace(phase=Phase.END, status=status)

    def summary(self) -> list[str]:
        """One line for each stretch of steps that lacked some ranks."""
        stretches: dict[tuple[int, int, int], list[int]] = {}
        for absence in self._absences:
            stretches.setdefault(absence[:3], []).append(absence.rank)
        return [
            f"optimizer {f'steps {first} to' if first < last else 'step'} {last} of start "
            f"{attempt} ran without {named(ranks)}, whose samples were left out of the training"
            for (attempt, first, last), ranks in stretches.items()
        ]
