"""The loops of a DiLoCo job. The members begin and end each one together, with equal weights."""

import contextlib
from collections.abc import Iterator
from typing import Any

from papilio._diloco.dealer import ShareDealer
from papilio._diloco.handoff import Outcome, Waits
from papilio._diloco.job import OuterJob
from papilio._diloco.member import Member
from papilio._diloco.rounds import AHEAD
from papilio._elastic.loop import Loop


class OuterLoop(Loop):
    dealer_type = ShareDealer
    _job: OuterJob

    def __init__(self, job: OuterJob, member: Member, samples: int) -> None:
        super().__init__(job)
        self._member = member
        self._replica = job.replica
        self._samples = samples  # per step
        self._dealt = 0  # samples, in the step under way
        self._dealing: tuple[ShareDealer, int] | None = None
        self._finished = False  # since the last step
        job.before_update = self._begin_own_loop

    def set_step(self, step: int) -> None:
        if not self._replica.settled:
            raise RuntimeError("papilio: with DiLoCo, set job.step before the loop, on all ranks")
        self._replica.step = step
        super().set_step(step)

    # Between the settled state and training.

    def _begin_own_loop(self) -> None:
        if self._replica.settled and self._membership.joined and not self._running:
            self._place = ""
            self._job.equalize()
            self._start()

    def _begin_loop(self) -> None:
        self._job.attempted = False
        self._job.equalize()
        self._assemble()
        self._start()

    def _start(self) -> None:
        self._finished = False
        if self._in_place:
            if self._dealing:
                dealer, accumulate = self._dealing
                ahead = AHEAD * self._job.rule.every * len(self._membership.members)
                dealer.begin(self._replica.shares, self._member.handoff, accumulate, ahead)
            self._member.start(self._place)

    def rejoin(self) -> None:
        """Does nothing while the rounds' thread runs, which notices an eviction by itself."""
        if self._replica.settled and not self._membership.joined:
            if not self._membership.was_member:
                self._replica.clear_damage()
            self._in_place = self._job.boundary(self._place)
            self._start()

    def _handle(self, outcome: Outcome) -> None:
        if outcome == Outcome.OUTSIDE:
            if self._membership.joined:  # evicted at a boundary, which the backend has not seen
                self._membership.on_evicted(self._job._steps)
            self.rejoin()

    def _end_step(self) -> None:
        self._job.on_local_step()
        self._handle(self._member.after_step())

    def _settle(self, stops: bool = False) -> None:
        while not self._replica.settled:
            self._member.handoff.stops |= stops
            self._handle(self._member.wait(Waits.FOR_END))

    def _finish(self, loop: str) -> None:
        super()._finish(loop)
        self._finished = self._in_place = True

    def finish(self) -> None:
        if self._running not in ([], ["epochs"]):
            raise RuntimeError(f"papilio: leave job.{self._running[-1]}() before job.finish()")
        if self._running:
            self._settle()
        elif not self._finished:
            self._job.prepare(before_step=True)
            if not self._place:  # other members may have made steps
                self._begin_own_loop()
            self._settle(stops=True)
            self._finish(self._place or "the script's own loop")

    def save(self) -> Any:
        if self._replica.settled or self._job.settings.checkpoint is None:
            return super().save()
        self._member.handoff.saves = True
        return None

    # The loops.

    def on_step(self) -> None:
        if self._running == ["epochs"]:
            return super().on_step()  # refuses it
        if not self._replica.settled:
            self._member.count(self._dealt if self._dealing else self._samples)
        if not self._running:
            # The script steps its scheduler later, so the schedule is still that of the old step.
            if not self._replica.settled:
                self._end_step()
            elif self._in_place:
                self.rejoin()
        if self._running != ["steps"]:
            self._replica.step += 1

    @contextlib.contextmanager
    def _run(self, kind: str) -> Iterator[None]:
        if kind == "batches" and self._running == ["steps"]:
            raise RuntimeError(
                "papilio: with DiLoCo, job.batches() cannot run inside job.steps(). Put it inside "
                "job.epochs(), or draw random batches"
            )
        if not self._running or self._running == ["epochs"]:
            self._settle()  # the previous loop may have ended with `break`
        with super()._run(kind):
            yield

    def steps(self, total: int) -> Iterator[int]:
        job, replica = self._job, self._replica
        with self._run("steps"):
            self._place = f"job.steps({total})"
            self._begin_loop()
            while replica.step < total and self._in_place:
                yield replica.step
                replica.step += 1
                if job.attempted and replica.step < total:
                    if self._member.host.any(self._member.handoff.stops):
                        break
                    self._end_step()
            self._settle(stops=True)
            if replica.step < total and not self._position.place.endswith(self._place):
                self._refuse()
            self._finish(self._place)

    def epochs(self, total: int) -> Iterator[int]:
        for epoch in super().epochs(total):
            yield epoch
            self._settle()

    def _deal(self, dealer: Any, accumulate: int, drives: bool) -> Iterator[Any]:
        self._job.gradients.watch(self._replica.weights.parameters)
        self._dealing = (dealer, accumulate)
        try:
            self._begin_loop()
            while not self._replica.settled:
                taken = self._member.host.any(dealer.take())
                if not taken and (outcome := self._member.wait(Waits.FOR_DATA, dealer.take)):
                    self._handle(outcome)
                    continue
                yield from self._batches_of_unit(dealer)
                if self._job.attempted:
                    self._dealt = 0
                    self._end_step()
        finally:
            self._dealing, self._dealt = None, 0

    def _batches_of_unit(self, dealer: ShareDealer) -> Iterator[Any]:
        for batch, samples in dealer.batches():
            self._dealt += samples
            self._count(samples > 0)
            work = self._job.work
            try:
                yield batch
            finally:
                self._count(True)
                if self._job.work == work:  # the script has only looked at the batch
                    dealer.put_back()
            self._require_work_since(work)
