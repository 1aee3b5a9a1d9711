"""The job-driven loops.

Members change only between two iterations, so a rank that joins continues at the same line as the
others. If it finds them in a later epoch or loop, it leaves again, runs there alone, and rejoins.
"""

import contextlib
import dataclasses
from collections.abc import Iterator
from typing import Any

from papilio._errors import Diverged
from papilio._job.job import WARM_UP_STEP, Job
from papilio._job.saver import Saver
from papilio._membership.membership import end
from papilio._replication.data import Dealer


class Loop:
    dealer_type = Dealer

    def __init__(self, job: Job) -> None:
        self.counts = True  # the current batch
        self.external = False  # a framework's callback calls the boundaries
        self._job = job
        self._position = job.position
        self._membership = job.membership
        self._running: list[str] = []  # the kinds of the loops, outermost first
        self._place = ""
        self._in_place = True
        self._between_steps = True
        self._next_step: int | None = None  # in job.steps()
        self._epoch_dealt = False
        self._dealer: Dealer | None = None
        self._saver = Saver(job)
        self._untrained: tuple[int, int] | None = None  # the data position of the step under way

    def set_step(self, step: int) -> None:
        self._position.step = self._position.saved_step = step
        if self._next_step is not None:
            self._next_step = step

    def on_step(self) -> None:
        """The last optimizer has stepped."""
        job, membership = self._job, self._membership
        job.attempted = True
        if self._running == ["epochs"]:
            raise RuntimeError(
                "papilio: inside job.epochs(), train in a loop over job.batches(loader)"
            )
        if membership.was_member:
            self._position.step = (
                self._position.step + 1 if self._next_step is None else self._next_step
            )
        if self._running or self.external:
            return
        if job.settings.save_every and not self._place:
            raise ValueError(
                "papilio: save_every needs a loop over job.steps() or job.batches(); in another "
                "loop, call job.save() on all ranks at the end of an iteration"
            )
        if not job.end_step(""):
            self._refuse()
        if membership.has_outlived_job():
            end(job.backend, f"the others have finished the job before step {self._position.step}")

    def before_batch(self, place: str) -> bool:
        """A framework's loop is about to fetch a batch. Returns True if this rank has rejoined, or
        has found that the loop is over; the framework must then move to the job's position."""
        job, self._place = self._job, place
        if not job.attempted:
            return False
        joins = job.joins
        if not job.end_step(place) and not self._position.place.endswith(place):
            self._refuse()
        return job.joins != joins

    def rejoin(self) -> None:
        if self._running or self.external:
            self._membership.withdraw()  # it joins at the end of the iteration
        elif not self._job.join(""):
            self._refuse()

    def _refuse(self) -> None:
        raise Diverged(
            f"papilio: rank {self._membership.rank} is in {self._place or 'its own loop'}, but "
            f"the others are in {self._position.place or 'their own loop'}; all ranks must run "
            "the same loops with the same arguments"
        )

    @contextlib.contextmanager
    def _run(self, kind: str) -> Iterator[None]:
        if self._running and (kind != "batches" or kind in self._running):
            raise RuntimeError(
                f"papilio: job.{kind}() cannot run inside job.{self._running[-1]}(). Put one "
                "job.batches() inside job.epochs() or job.steps(), and evaluate with a plain loader"
            )
        job, outermost = self._job, not self._running
        if outermost:
            job.driven = self._in_place = True
            job.prepare(before_step=True)
            job.update_hooks()
            job.stragglers.follow(job.replica.wrappers)
        running = self._running
        running.append(kind)
        try:
            if job.validation:
                job.validation.begin_loop(kind, running[:-1])
            yield
        except GeneratorExit:
            if kind == "epochs" and self._epoch_dealt and self._in_place:
                self._position.begin_epoch(self._position.epoch + 1)
            if outermost and self._membership.was_member and not self._membership.joined:
                self._membership.say(
                    "this rank has left its loop while it was outside the job, so its model is NOT "
                    "the job's; stop early only if job.joined is true"
                )
            raise
        finally:
            running.remove(kind)
            if outermost:  # an inner generator may stay suspended for ever
                self._running, self._next_step, job.driven = [], None, False
                self._count(True)
                job.stragglers.follow(None)
            job.stragglers.be_patient()

    def _count(self, counts: bool) -> None:
        self.counts = counts
        self._job.gradients.zeroes = not counts
        if not counts:
            self._job.gradients.watch(self._job.replica.parameters())

    def _assemble(self) -> None:
        """Waits for ranks that still evaluate or save, so that they delay no training step."""
        self._membership.gather()
        if self._job.attempted:  # the previous loop has ended with `break`
            self._end_iteration()
        elif self._between_steps:
            self._in_place = self._job.boundary(self._place)
            self._save_if_due()  # a rank may join here while the others end an iteration
        self._job.stragglers.restart_clock()

    def _begin_iteration(self) -> None:
        if not self._job.replica.wrappers:  # DDP's forward pass marks the beginning otherwise
            self._job.stragglers.begin_step()

    def _end_iteration(self) -> None:
        self._between_steps = self._job.attempted
        if self._between_steps:
            self._untrained = None
            self._saver.amend()
            self._in_place = self._job.end_step(self._place)
            self._save_if_due()

    def _save_if_due(self) -> None:
        # After an epoch's last batch, the save waits for the end of the epoch's body. A job that
        # resumed in between would run an epoch without batches.
        dealer = self._dealer if self._running[0] != "steps" else None
        if self._between_steps and self._saver.due and not (dealer and dealer.exhausted()):
            self._saver.save_or_log()

    def save(self) -> Any:
        """A job resumes at the beginning of an iteration, so this picks the nearer one."""
        position = dataclasses.replace(self._position)
        ends_epoch = self._running == ["epochs"] and self._epoch_dealt
        if ends_epoch:
            position.begin_epoch(position.epoch + 1)
        elif self._untrained and not self._job.attempted:
            position.cursor, position.rounds = self._untrained
        return self._saver.save(
            position, early=bool(self._running) and (ends_epoch or self._job.attempted)
        )

    def _finish(self, loop: str) -> None:
        self._job.finish(loop)
        if self._job.settings.checkpoint is not None and self._job.checkpoints.outdated:
            self._job.checkpoints.save(self._position)

    def steps(self, total: int) -> Iterator[int]:
        position, membership = self._position, self._membership
        with self._run("steps"):
            self._place = f"job.steps({total})"
            self._assemble()
            while position.step < total or (total and not membership.was_member):
                if not self._in_place:
                    self._refuse()
                self._next_step = position.step + 1
                self._begin_iteration()
                if self._job.validation:
                    self._job.validation.assign_step(self._job.excluded)
                yield position.step
                warms_up = self._job.attempted and not membership.was_member
                position.step = WARM_UP_STEP if warms_up else self._next_step
                self._end_iteration()
            self._finish(self._place)

    def epochs(self, total: int) -> Iterator[int]:
        position, membership = self._position, self._membership
        loop = f"job.epochs({total})"
        with self._run("epochs"):
            while True:
                if self._job.backend._alone:  # skips to the epoch in which it can join
                    position.epoch = max(position.epoch, membership.current_epoch())
                    if not membership.was_member:
                        position.epoch = min(position.epoch, max(total - 1, 0))
                if (epoch := position.epoch) >= total:
                    break
                membership.publish_progress(epoch)
                self._place = f"epoch {epoch} of {loop}"
                self._in_place, self._epoch_dealt = True, False
                self._job.checkpoints.hold_schedule(position.order is not None)
                yield epoch
                if self._in_place:
                    position.begin_epoch(epoch + 1)
                    self._saver.amend()
                    self._save_if_due()
                elif position.epoch < total and not position.place.endswith(loop):
                    self._refuse()
            self._finish(loop)

    def batches(self, loader: Any, accumulate: int) -> Iterator[Any]:
        with self._run("batches"):
            outer = self._running[0]
            if outer == "epochs" and self._epoch_dealt:
                raise RuntimeError(
                    "papilio: job.batches() has dealt this epoch's data already; evaluate with "
                    "a plain loader, and combine training data with ConcatDataset"
                )
            if self._dealer is None or self._dealer.loader is not loader:
                self._dealer = self.dealer_type(
                    loader, self._membership, self._position, bool(self._job.validation)
                )
            if outer == "batches":
                self._place = "job.batches()"
            self._job.checkpoints.restore_schedule()
            with contextlib.closing(self._dealer):
                yield from self._deal(self._dealer, accumulate, drives=outer != "steps")
            if outer == "epochs":
                self._epoch_dealt = True
                self._membership.publish_progress(self._position.epoch + 1)
            elif self._in_place:
                self._position.begin_epoch(self._position.epoch + 1)
            elif not self._position.place.endswith(self._place):
                self._refuse()
            if outer == "batches":
                self._finish(self._place)

    def _deal(self, dealer: Dealer, accumulate: int, drives: bool) -> Iterator[Any]:
        if drives:
            self._assemble()
        job, position = self._job, self._position
        while self._in_place:
            before = (position.cursor, position.rounds)
            if not (dealt := dealer.next(job.excluded, accumulate)):
                break
            self._untrained = self._untrained or before
            self._count(dealt[1])
            self._begin_iteration()
            if job.validation:
                job.validation.assign(dealer.tasks)
            work = job.work
            try:
                yield dealt[0]
            finally:
                self._count(True)
                if job.work == work:  # the script has only looked at the batch
                    position.cursor, position.rounds = before
            self._require_work_since(work)
            if drives:
                self._end_iteration()
        self._untrained = None

    def _require_work_since(self, work: int) -> None:
        if self._job.work == work:
            raise RuntimeError(
                "papilio: job.batches() was asked for a batch before the backward pass of the "
                "previous one, so samples would be lost. Prefetch with the loader's "
                "num_workers, and evaluate with a plain loader"
            )
