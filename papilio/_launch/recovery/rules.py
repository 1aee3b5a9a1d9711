"""Decides when all ranks of a script restart. The rules are pure.

Each launcher reports on its ranks, and follows the order of the first node's launcher. An *attempt*
is one start of all ranks. The rules apply only once the script has shown that it does not handle
lost ranks itself. Until then, each launcher restarts single ranks (restarts.py).
"""

import enum
from collections.abc import Mapping
from typing import NamedTuple

from papilio._backend.runtime._status import EXIT_ALL_FAILED, EXIT_SOME_FAILED

CHECKPOINT_WAIT = 1800.0  # seconds, or twice the time between the last two checkpoints
_FORGIVEN = 3600.0  # seconds of an attempt after which earlier restarts no longer count


class Script(enum.IntEnum):
    """What a script has shown of itself. The highest value of any rank applies."""

    UNKNOWN = 0
    UNMODIFIED = 1  # its survivors continue, but a restarted rank cannot join them
    OTHER_BACKEND = 2  # its survivors cannot continue either
    RECOVERS = 3

    @property
    def needs_recovery(self) -> bool:
        return self in (Script.UNMODIFIED, Script.OTHER_BACKEND)


class Loss(NamedTuple):
    status: int | None  # negative for a signal, and None if the rank's launcher was lost too
    step: int  # the last optimizer step that it began

    @property
    def is_error(self) -> bool:
        return (self.status or 0) > 0


class Attempt(NamedTuple):
    launcher: str  # of the first node; it changes when that node returns
    number: int


class Report(NamedTuple):
    attempt: Attempt
    script: Script
    step: int
    running: tuple[int, ...]
    lost: Mapping[int, Loss]


class Phase(enum.IntEnum):
    TRAIN = 0
    TERMINATE = 1  # with SIGTERM, on which a script may save
    KILL = 2
    END = 3


class Order(NamedTuple):
    attempt: Attempt
    restarts: int  # the limit
    checkpoint: str | None  # from which the attempt resumes
    phase: Phase = Phase.TRAIN
    script: Script = Script.UNKNOWN
    has_trained: bool = False  # in this attempt, so a node that returns cannot join it
    status: int = 0  # at the end
    is_ending: bool = False  # rank 0 has finished, or only one rank is left
    is_leaving: bool = False  # the first node stops at the next checkpoint, after SIGTERM


class Absence(NamedTuple):
    """Steps that are part of the result, and that lacked a rank."""

    attempt: int
    first: int
    last: int
    rank: int


class Limits(NamedTuple):
    restarts: int
    pattern: str | None  # of the checkpoints
    checkpoint_wait: float | None
    node_wait: float
    keep_going: bool


def named(ranks: Mapping[int, object] | list[int]) -> str:
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, sorted(ranks)))}"


class Coordinator:
    def __init__(self, launcher: str, nodes: list[range], limits: Limits) -> None:
        self.order = Order(Attempt(launcher, 0), limits.restarts, None)
        self.messages: list[str] = []  # for the caller to take
        self.absences: list[Absence] = []
        self.lost: dict[int, Loss] = {}
        self.awaits_checkpoint = False
        self.may_begin = True  # no rank runs, and the next attempt is due
        self.failed_to_resume = False  # from a checkpoint that was written without some ranks
        self.is_saving = False  # the caller says whether a checkpoint's files are growing
        self._nodes = nodes
        self._stepped_at = 0.0
        self._limits = limits
        self._fewest_missing = len(nodes)
        self._used = 0
        self._step = 0
        self._steps_of_nodes: dict[int, int] = {}
        self._began = 0.0
        self._waiting_since: float | None = None
        self._said = ""
        self._gives_up = False
        self._leaving_phase = Phase.KILL
        self._checkpoint_lacks_ranks = False

    def begin(self, now: float, checkpoint: str | None, saved_step: int) -> None:
        """The previous attempt had made ``saved_step`` steps when it wrote the checkpoint."""
        self._checkpoint_lacks_ranks = self._note_absences(saved_step)
        launcher, number = self.order.attempt
        if self.failed_to_resume and checkpoint != self.order.checkpoint:
            self.absences = [absence for absence in self.absences if absence.attempt < number - 1]
        attempt = Attempt(launcher, number + 1)
        self.order = Order(attempt, self._limits.restarts, checkpoint, script=self.order.script)
        self.lost = {}
        self.may_begin = self.failed_to_resume = False
        self._step = 0
        self._steps_of_nodes = {}
        self._began = now
        self._waiting_since = None
        self._said = ""

    def _note_absences(self, last: int) -> bool:
        number = self.order.attempt.number
        missed = {rank: loss for rank, loss in self.lost.items() if loss.step < last}
        self.absences += [Absence(number, missed[r].step + 1, last, r) for r in sorted(missed)]
        return bool(missed)

    def _say(self, text: str) -> None:
        if text != self._said:
            self._said = text
            self.messages.append(text)

    def look(
        self,
        now: float,
        reports: Mapping[int, Report | None],
        at_checkpoint: bool = False,
        interval: float = 0.0,
    ) -> None:
        """``reports`` has None for a node that has fallen silent, and lacks those that have never
        reported. ``interval`` is the time between the last two checkpoints."""
        heard = {node: report for node, report in reports.items() if report is not None}
        script = max(self.order.script, *(report.script for report in heard.values()))
        current = {n: r for n, r in heard.items() if r.attempt == self.order.attempt}
        self.order = self.order._replace(script=script)
        self.awaits_checkpoint = False
        if self.order.phase in (Phase.TERMINATE, Phase.KILL):
            return self._await_stop(now, current)
        if self.order.phase is Phase.END or not (script.needs_recovery and self._limits.restarts):
            return
        silent = sorted(reports.keys() - heard.keys())
        step = self._step
        self._count(current, silent)
        self._stepped_at = now if self._step != step else self._stepped_at
        launcher = self.order.attempt.launcher
        if any(r.attempt.launcher != launcher and r.script.needs_recovery for r in heard.values()):
            self._say("other nodes have trained on without rank 0, so all ranks restart")
            return self._stop(now, Phase.KILL)
        running = {rank for report in current.values() for rank in report.running}
        has_ended = not running and len(current) + len(silent) == len(self._nodes)
        has_finished = 0 not in running and 0 not in self.lost
        is_alone = len(running) == 1 < self._nodes[-1].stop and len(reports) == len(self._nodes)
        self.order = self.order._replace(is_ending=has_finished or is_alone)
        if has_finished and has_ended:
            self._finish(now)
        elif self.order.is_leaving:
            self._leave(now, at_checkpoint)
        elif self.lost and not has_finished:
            self._recover(now, silent, has_ended, at_checkpoint, interval)

    def _finish(self, now: float) -> None:
        """What a script evaluates or predicts at its end lacks the share of a lost rank."""
        limits = self._limits
        if not self.lost or limits.keep_going:
            return self._end(0)
        cause = f"the script has ended without {named(self.lost)}, so its outputs may be incomplete"
        if limits.pattern and self._used < limits.restarts and not self.order.is_leaving:
            return self._restart(now, Phase.KILL, f"{cause}; all ranks restart")
        self._say(f"{cause}; start it again from its checkpoint, or accept that with --keep-going")
        self._end(EXIT_SOME_FAILED)

    def leave_at_checkpoint(self, phase: Phase) -> None:
        self._leaving_phase = phase
        self.order = self.order._replace(is_leaving=True)

    def _leave(self, now: float, at_checkpoint: bool) -> None:
        if at_checkpoint:
            self._say("the checkpoint is complete, so the ranks stop")
            self._note_absences(self._step - 1)
            self._stop(now, self._leaving_phase)
        elif 0 in self.lost:
            self._stop(now, Phase.TERMINATE)
        else:
            self.awaits_checkpoint = True

    def _count(self, current: Mapping[int, Report], silent: list[int]) -> None:
        steps = self._steps_of_nodes
        steps |= {node: max(report.step, steps.get(node, 0)) for node, report in current.items()}
        self._step = max(steps.values(), default=0)
        self.order = self.order._replace(has_trained=self._step > 0)
        self.lost = {r: Loss(None, steps.get(n, 0)) for n in silent for r in self._nodes[n]}
        for node, report in current.items():
            for rank, loss in report.lost.items():
                self.lost[rank] = Loss(None, steps[node]) if loss.status is None else loss

    @property
    def _has_errors(self) -> bool:
        return any(loss.is_error for loss in self.lost.values())

    def _why_at_once(self, silent: list[int]) -> str | None:
        if self.order.script is Script.OTHER_BACKEND:
            return "only --backend papilio lets the others continue"
        if 0 in self.lost:
            return "scripts save on rank 0"
        if len(self.lost) > 1 and self._has_errors:
            return "the survivors cannot continue"
        if not silent and not min(loss.step for loss in self.lost.values()):
            return "the training had only just begun"
        return None

    def _recover(
        self, now: float, silent: list[int], has_ended: bool, at_checkpoint: bool, interval: float
    ) -> None:
        limits = self._limits
        lost = f"{named(self.lost)} {'are' if len(self.lost) > 1 else 'is'} lost"
        why = self._why_at_once(silent)
        if now - self._began >= _FORGIVEN:
            self._used = 0
        has_failed_at_start = any(loss.is_error and not loss.step for loss in self.lost.values())
        if self._checkpoint_lacks_ranks and has_failed_at_start:
            self.failed_to_resume = True
            self._stop(now, Phase.TERMINATE)
        elif self._used >= limits.restarts:
            if has_ended and limits.keep_going and len(self.lost) < self._nodes[-1].stop:
                self._end(0)
            elif why and (has_ended or not limits.keep_going):
                self._say(f"{lost} and no restart is left, so the job ends: {why}")
                self._gives_up = True
                self._stop(now, Phase.TERMINATE)
            else:
                self._say(f"{lost} and no restart is left, so the others train on to the end")
        elif why:
            self._restart(now, Phase.TERMINATE, f"{lost}, so all ranks restart at once: {why}")
        elif limits.pattern is None:
            self._say(
                f"{lost}, and the others train on to the end. With --checkpoints, all ranks would "
                "restart from the script's next checkpoint"
            )
        elif silent:
            self._waiting_since = None
            self._say(
                f"{lost}; the others train on until node {silent[0]} is started again or replaced"
            )
        elif at_checkpoint:
            self._restart(now, Phase.KILL, "the checkpoint is complete, so all ranks restart")
        else:
            self._await_checkpoint(now, lost, interval)

    def _await_checkpoint(self, now: float, lost: str, interval: float) -> None:
        limit = self._limits.checkpoint_wait
        if limit is None:
            limit = max(CHECKPOINT_WAIT, 2 * interval)
        if self._waiting_since is None:
            self._waiting_since = now
            self._say(
                f"{lost}; the others train on for up to {limit:.0f} s, until the script has "
                f"written its next checkpoint to {self._limits.pattern}"
            )
        if now - self._waiting_since < limit or self.is_saving:
            self.awaits_checkpoint = True
        else:
            cause = f"no checkpoint came within {limit:.0f} s (--checkpoint-wait)"
            if now - self._stepped_at > limit / 2 > 0:
                cause += f", and no step has ended for {now - self._stepped_at:.0f} s"
            self._restart(now, Phase.TERMINATE, f"{cause}, so all ranks restart")

    def _restart(self, now: float, phase: Phase, text: str) -> None:
        self._used += 1
        self._say(f"{text} (restart {self._used} of {self._limits.restarts})")
        self._stop(now, phase)

    def _stop(self, now: float, phase: Phase) -> None:
        self.order = self.order._replace(phase=phase)
        self._fewest_missing = len(self._nodes)
        self._waiting_since = now

    def _await_stop(self, now: float, current: Mapping[int, Report]) -> None:
        """A node that has not stopped its ranks could take the new store for its own."""
        if self.order.is_leaving or any(report.running for report in current.values()):
            return
        missing = [node for node in range(len(self._nodes)) if node not in current]
        if len(missing) < self._fewest_missing:  # the limit counts from the latest arrival
            self._fewest_missing = len(missing)
            self._waiting_since = now
        waited = now - (self._waiting_since or 0.0)
        if self._gives_up:
            self._end(EXIT_ALL_FAILED, is_result=False)
        elif not missing:
            self.may_begin = True
        elif waited > self._limits.node_wait:
            self._say(f"node {missing[0]} has not returned; start all nodes again to continue")
            self._end(EXIT_ALL_FAILED, is_result=False)
        elif waited > 1:
            self._say(f"waiting up to {self._limits.node_wait:g} s for node {missing[0]}")

    def _end(self, status: int, is_result: bool = True) -> None:
        self._note_absences(self._step if is_result else 0)
        self.order = self.order._replace(phase=Phase.END, status=status)

    def summary(self) -> list[str]:
        """One line for each stretch of steps that lacked some ranks."""
        stretches: dict[tuple[int, int, int], list[int]] = {}
        for absence in self.absences:
            stretches.setdefault(absence[:3], []).append(absence.rank)
        return [
            f"optimizer steps {first} to {last} of start {attempt} ran without {named(ranks)}, "
            "whose samples were left out of the training"
            for (attempt, first, last), ranks in stretches.items()
        ]
