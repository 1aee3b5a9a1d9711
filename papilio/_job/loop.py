"""Where the script is in the job-driven loops, which all kinds of training track alike.

Members change only between two iterations, so a rank that joins continues at the same line as the
others. If it finds them in a later epoch or loop, it leaves again, runs there alone, and rejoins.
"""

import contextlib
import dataclasses
import pathlib
import sys
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from papilio._errors import Diverged
from papilio._job.checkpoints.held_schedule import HeldSchedule
from papilio._job.checks.gradients import Gradients
from papilio._job.data.order import Order
from papilio._job.data.readers import Readers
from papilio._job.job import Job
from papilio._job.place import Place
from papilio._job.saver import Saver
from papilio._job.skips import Skips
from papilio._state.records import DataPosition


class Loop:
    def __init__(self, job: Job, gradients: Gradients, equalize: Callable[[], None]) -> None:
        """``equalize`` is the training's collective that makes the replicas equal."""
        self.running: list[str] = []  # the kinds of the loops, outermost first
        self.place = ""
        self.in_place = True  # the members are in the same loop and epoch
        self.between_steps = True
        self.epoch_dealt = False
        self.counts = True  # the current batch
        self.work = 0  # backward passes and optimizer steps of this process
        self.attempted = False  # an optimizer step, since the last boundary
        self.saver = Saver(job, equalize)
        self.skips = Skips(job)
        self._job = job
        self._position = job.position
        self._membership = job.membership
        self._gradients = gradients
        self._equalize = equalize
        self._order: Order | None = None
        self._schedule = HeldSchedule(job.replica)
        self._raised = False  # an inner loop has ended with an error

    @property
    def driven(self) -> bool:
        return bool(self.running)

    @property
    def is_shared(self) -> bool:
        """Whether the members are in this rank's loop, though maybe in another part of it."""
        return Place.parse(self._position.place).loop == Place.parse(self.place).loop

    def refuse(self) -> NoReturn:
        raise Diverged(
            f"papilio: rank {self._membership.rank} is in {self.place or 'its own loop'}, but "
            f"the others are in {self._position.place or 'their own loop'}; all ranks must run "
            "the same loops with the same arguments"
        )

    def require_batches(self) -> None:
        """Call it after each optimizer step."""
        if self.running == ["epochs"]:
            raise RuntimeError(
                "papilio: inside job.epochs(), train in a loop over job.batches(loader)"
            )

    @contextlib.contextmanager
    def run(self, kind: str) -> Iterator[None]:
        if self.running and (kind != "batches" or kind in self.running):
            raise RuntimeError(
                f"papilio: job.{kind}() cannot run inside job.{self.running[-1]}(). Put one "
                "job.batches() inside job.epochs() or job.steps(), and evaluate with a plain loader"
            )
        running, outermost = self.running, not self.running
        self.in_place |= outermost
        self._raised = False
        running.append(kind)
        try:
            yield
        except GeneratorExit:
            if kind == "epochs" and self.epoch_dealt and self.in_place:
                self._position.begin_epoch(self._position.epoch + 1)
            outside = self._membership.was_member and not self._job.joined
            # A generator that the script keeps in a variable ends only with the interpreter.
            if outermost and outside and not (self._raised or sys.is_finalizing()):
                self._membership.say(
                    "this rank has left its loop while it was outside the job, so its model is NOT "
                    "the job's; stop early only if job.joined is true"
                )
            raise
        except BaseException:
            self._raised = True
            raise
        finally:
            running.remove(kind)
            if outermost:  # an inner generator may stay suspended for ever
                self.running = []
                self._weigh(1)
            self._membership.be_patient()

    def _weigh(self, weight: float) -> None:
        self.counts = weight > 0
        self._gradients.weight = weight
        self._gradients.is_ignored = False
        if weight != 1:
            self._gradients.watch(self._job.replica.parameters())

    def on_backward(self) -> None:
        self.work += 1
        self.skips.on_backward()

    def on_update(self, is_last: bool) -> None:
        """An optimizer is about to step."""
        self.attempted |= is_last
        self.work += 1
        self.skips.on_update()

    def skip(self) -> None:
        self.skips.declare()
        self._weigh(0)
        self._gradients.is_ignored = True

    def lend(
        self,
        batch: Any,
        weight: float,
        put_back: Callable[[], None],
        counts: bool = True,
        ends_step: bool = False,
    ) -> Iterator[Any]:
        """Yields the batch, and calls ``put_back`` if the script has only looked at it."""
        self._weigh(weight)
        work, self.counts = self.work, self.counts and counts
        self.skips.begin_batch()
        try:
            yield batch
            if self.work == work:
                self.skips.require_intent(within_steps=self.running[:1] == ["steps"])
        except BaseException:
            if self.work == work and not self.skips.is_declared:
                put_back()
            raise
        finally:
            self._weigh(1)
        if ends_step and not self.attempted:
            self.skips.end_step_without_update(has_trained=self.work != work)

    def save_if_due(self) -> None:
        # After an epoch's last batch, the save waits for the end of the epoch's body. A job that
        # resumed in between would run an epoch without batches.
        order = self._order if self.running[0] != "steps" else None
        if not self.between_steps:
            return
        self.saver.review()
        is_due, snapshots = self.saver.due, self._job.snapshots
        if not (is_due or snapshots.is_due) or (order and order.exhausted()):
            return
        if is_due:
            self.saver.save_or_log(waits=False)
        if snapshots.is_due and not self.saver.postpones():
            with self._job.goodput.spending("saving"):
                snapshots.take()

    def save(self, untrained: DataPosition | None = None) -> pathlib.Path | None:
        """A job resumes at the beginning of an iteration, so this picks the nearer one.

        ``untrained`` is the data position of the step under way.
        """
        position = dataclasses.replace(self._position)
        ends_epoch = self.running == ["epochs"] and self.epoch_dealt
        if ends_epoch:
            position.begin_epoch(position.epoch + 1)
        elif untrained and not self.attempted:
            position.rewind(untrained)
        return self.saver.save(
            position, early=bool(self.running) and (ends_epoch or self.attempted)
        )

    def finish(self, loop: str) -> None:
        job = self._job
        job.finish(loop, self._equalize)
        if job.checkpoints and job.checkpoints.outdated:
            self.saver.write(self._position)

    # The bodies of the loops. Call them within run().

    def epochs(self, total: int, loop: str) -> Iterator[int]:
        position, membership = self._position, self._membership
        while True:
            if self._job.group.is_alone:  # skips to the epoch in which it can join
                own = max(position.epoch, self._job.role.current_epoch())
                position.epoch = max(self._job.unit.gather("the start of an epoch", own))
                if not membership.was_member:
                    position.epoch = min(position.epoch, max(total - 1, 0))
            if (epoch := position.epoch) >= total:
                break
            membership.publish_progress(epoch)
            self.place = str(Place(loop, epoch))
            self.in_place, self.epoch_dealt = True, False
            if position.order is not None:
                self._schedule.hold()
            yield epoch
            if self.in_place:
                position.begin_epoch(epoch + 1)
                self.saver.amend()
                self.save_if_due()
            elif position.epoch < total and not self.is_shared:
                self.refuse()

    def batches(
        self,
        loader: Any,
        accumulate: int,
        deal: Callable[[Order], Iterator[Any]],
        repeatable: bool,
        readers: Readers | None = None,
        unwraps: bool = False,
    ) -> Iterator[Any]:
        """Without ``readers``, each rank gets its own batches."""
        outer = self.running[0]
        readers = readers or Readers(self._membership.layout, [])
        if outer == "epochs" and self.epoch_dealt:
            raise RuntimeError(
                "papilio: job.batches() has yielded this epoch's data already; evaluate with "
                "a plain loader, and combine training data with ConcatDataset"
            )
        if (
            self._order is None
            or self._order.loader is not loader
            or self._order.readers.digest != readers.digest
        ):
            self._order = Order(
                loader,
                self._membership,
                self._position,
                self._job.definition,
                repeatable,
                readers,
                unwraps,
            )
        self._order.accumulate, self._job.order = accumulate, self._order
        if outer == "batches":
            self.place = "job.batches()"
        self._schedule.restore()
        self.skips.begin_loop()
        try:
            yield from deal(self._order)
            if self.in_place:
                self.skips.end_epoch()
                self._order.end_epoch()
        finally:
            self._order.close()
            self._job.order = None
        if outer == "epochs":
            self.epoch_dealt = True
            self._membership.publish_progress(self._position.epoch + 1)
        elif self.in_place:
            self._position.begin_epoch(self._position.epoch + 1)
        elif not self.is_shared:
            self.refuse()
