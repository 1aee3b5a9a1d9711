"""Lets schedulers follow the data, although absent ranks make an epoch longer.

A script derives the length of a schedule from ``len(loader)``. Fewer ranks need more steps for the
same data, so the job undoes each step of a scheduler that a run with all ranks would not have made.
"""

import dataclasses
from typing import Any

from papilio._job.checkpoints.held_schedule import HeldSchedule, schedulers_of
from papilio._job.data import turns
from papilio._job.data.order import Order
from papilio._job.job import Job
from papilio._state.records import Record


@dataclasses.dataclass
class _History(Record):
    extra_steps: int = 0  # since the job's last start
    stepping: list[str] = dataclasses.field(default_factory=list)  # advanced in the latest step


class Schedules:
    def __init__(self, job: Job) -> None:
        self._job = job
        self._history = job.replica.runtime["schedules"] = _History()
        self._held = HeldSchedule(job.replica)
        self._counts: dict[str, Any] = {}  # of the schedulers, before the step under way
        self._is_extra = False

    def _current_counts(self) -> dict[str, Any]:
        schedulers = schedulers_of(self._job.replica).items()
        return {name: _count_of(scheduler) for name, scheduler in schedulers}

    def before_batch(self, order: Order, start: int, takers: int) -> None:
        """``start`` is the data position at which the step has begun."""
        if self._job.definition.invited or not takers:  # it has no planned number of ranks
            return
        position = self._job.position
        ranks = order.readers.count
        self._counts = self._current_counts()
        span = (position.step, position.step + 1) if position.shards else (start, position.cursor)
        is_extra = takers < ranks and turns.is_extra_step(*span, takers, ranks)
        self._is_extra = is_extra and not order.exhausted()
        if self._is_extra:
            self._held.hold(self._history.stepping)

    def end_step(self) -> None:
        """A scheduler that advances only now and then is not tied to the number of steps."""
        before, self._counts = self._counts, {}
        is_extra, self._is_extra = self._is_extra, False
        history = self._history
        counts = self._current_counts() if before else {}
        stepping = [name for name in before if counts.get(name) != before[name]]
        if is_extra and history.stepping and stepping == history.stepping:
            self._held.restore()
        self._held.release()
        history.stepping = stepping if before else history.stepping
        history.extra_steps += is_extra
        if is_extra and self._job.membership.rank == min(self._job.membership.members):
            self._job.replica.say_once(
                "while ranks are absent, an epoch has more steps than len(loader). torch's "
                "schedulers follow the data; derive any other schedule or limit from job.progress, "
                "and not from enumerate() or a counter"
            )

    def on_break(self, order: Order) -> None:
        extra_steps = self._history.extra_steps
        if extra_steps and self._job.joined and not order.exhausted():
            self._job.replica.say_once(
                f"the script has left epoch {self._job.position.epoch} before its data has ended, "
                f"and absent ranks have added {extra_steps} steps to the run. If a limit on the "
                "steps stands for the end of the data, remove it; otherwise loop with job.steps(), "
                "in which schedulers follow the steps"
            )


def _count_of(scheduler: Any) -> Any:
    """A ChainedScheduler has no count of its own."""
    parts = getattr(scheduler, "_schedulers", ())
    return getattr(scheduler, "last_epoch", None), [_count_of(part) for part in parts]
