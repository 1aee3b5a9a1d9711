"""The loops of a synchronous training, with a boundary after each optimizer step."""

import contextlib
import functools
import pathlib
from collections.abc import Generator, Iterator
from typing import Any

from papilio._backend.runtime import _program
from papilio._elastic.batches import Batches
from papilio._elastic.dealer import Dealer, size_of
from papilio._elastic.training import SyncTraining
from papilio._elastic.values import Values
from papilio._job.data import splitting, turns
from papilio._job.data.order import Order
from papilio._job.data.readers import UNDECLARED, Readers, context_needs_same
from papilio._job.data.shard_rules import Places
from papilio._job.data.streams import source_of
from papilio._job.job import WARM_UP_STEP
from papilio._membership.membership import end
from papilio._state import averaging, roles
from papilio._state.records import DataPosition


class SyncLoops:
    def __init__(self, training: SyncTraining) -> None:
        self.has_framework = False  # a callback runs the loops, and saves on the leader
        self._training = training
        self._job = training.job
        self._loop = training.loop
        self._position = training.job.position
        self._membership = training.job.membership
        self._next_step: int | None = None  # in job.steps()
        self._untrained: DataPosition | None = None  # of the step under way
        self._loop.skips.on_step = self._on_skipped_step

    def _on_skipped_step(self, is_late: bool) -> None:
        self._position.step += self._membership.was_member
        self._training.on_skipped_step(is_late)
        if not is_late:
            self._untrained = None

    def set_step(self, step: int) -> None:
        self._position.step = self._position.saved_step = step
        if self._next_step is not None:
            self._next_step = step

    def on_step(self) -> None:
        """The last optimizer has stepped."""
        loop, membership, position = self._loop, self._membership, self._position
        loop.attempted = True
        loop.require_batches()
        if membership.was_member:
            position.step = position.step + 1 if self._next_step is None else self._next_step
        if loop.running:
            return
        if self._job.settings.save_every and not loop.place:
            raise ValueError(
                "papilio: save_every needs a loop over job.steps() or job.batches(); in another "
                "loop, call job.save() on all ranks at the end of an iteration"
            )
        if not self._training.end_step(""):
            loop.refuse()
        if membership.has_outlived_job():
            end(membership.group, f"the others have finished the job before step {position.step}")

    def finish_external(self, place: str) -> None:
        self._loop.finish(place)

    def rejoin(self) -> None:
        if self._loop.running:
            self._membership.withdraw()  # it joins at the end of the iteration
            return
        with self._job.hangs.joining():
            if not self._job.join(""):
                self._loop.refuse()

    def save(self) -> pathlib.Path | None:
        self._training.await_members_at_save()
        return self._loop.save(self._untrained)

    def values(self) -> Values:
        return self._training.values

    def progress(self) -> float | None:
        order = self._job.order
        if order is None:
            return float(self._loop.running == ["epochs"] and self._loop.epoch_dealt)
        if self._position.shards or not order.source.length:
            return None
        if self._untrained is not None and not self._loop.attempted:
            return min(1.0, self._untrained[0] / order.source.length)
        has_ended = self._membership.joined and order.exhausted()
        return 1.0 if has_ended else min(1.0, self._position.cursor / order.source.length)

    def _finish(self, loop: str) -> None:
        self._loop.finish(loop)
        membership = self._membership
        leads = membership.joined and 0 < membership.rank == min(membership.members)
        if leads and not (self.has_framework or self._job.definition.invited):
            self._job.replica.say_once(
                "the loop has ended without rank 0, so code that saves only there saves NOTHING, "
                "as save_pretrained() does. Call such code on all ranks within "
                "`with papilio.live_world():`, where this rank is rank 0"
            )

    @contextlib.contextmanager
    def _run(self, kind: str, name: str = "") -> Iterator[None]:
        training, outer = self._training, list(self._loop.running)
        signals = contextlib.nullcontext() if outer else self._job.termination.caught()
        with self._loop.run(kind), signals:
            try:
                if not outer:
                    training.prepare(before_step=True)
                    self._job.definition.begin_loop(name)
                    training.update_hooks()
                    training.stragglers.follow(self._job.replica.wrappers)
                if training.validation:
                    training.validation.begin_loop(kind, outer)
                yield
            finally:
                if not outer:
                    self._next_step = None
                    training.stragglers.follow(None)
                    self._job.hangs.on_loop_end()

    def _assemble(self, compares: bool = False) -> None:
        """Waits for ranks that still evaluate or save, so that they delay no training step."""
        loop = self._loop
        departures = self._training.departures
        table = self._membership.gather(self._job.termination.is_requested)
        departures.on_requests(table.everyone.values())
        if compares:  # a rank that joins at the next boundary may come from the end of a step
            self._training.compare_objects()
        if loop.attempted:  # the previous loop has ended with `break`
            self._end_iteration()
        elif loop.between_steps:
            departures.settle()
            loop.in_place = self._training.boundary(loop.place)
            loop.save_if_due()  # a rank may join here while the others end an iteration
        self._training.stragglers.restart_clock()
        self._job.hangs.on_step()

    def _begin_iteration(self) -> None:
        self._job.hangs.on_step()
        self._training.stragglers.begin_iteration()
        if not self._job.replica.wrappers:  # DDP's forward pass marks the beginning otherwise
            self._training.stragglers.begin_step()

    def _end_iteration(self) -> None:
        loop = self._loop
        loop.between_steps = loop.attempted
        if loop.between_steps:
            self._training.stragglers.end_iteration()
            self._untrained = None
            self._training.schedules.end_step()
            loop.saver.amend()
            self._training.departures.settle(self._can_resume_here)
            loop.in_place = self._training.end_step(loop.place)
            loop.save_if_due()
            self._job.hangs.on_step()

    def _can_resume_here(self) -> bool:
        """After an epoch's last batch, a resumed script would run that epoch without batches."""
        order = self._job.order
        return self._loop.running[0] == "steps" or order is None or not order.exhausted()

    def steps(self, total: int) -> Iterator[int]:
        loop, position, membership = self._loop, self._position, self._membership
        with self._run("steps", f"job.steps({total})"):
            loop.place = f"job.steps({total})"
            self._assemble()
            while position.step < total or (total and not membership.was_member):
                if not loop.in_place:
                    loop.refuse()
                self._next_step = position.step + 1
                self._begin_iteration()
                if self._training.validation:
                    self._training.validation.assign_step(self._training.excluded)
                with _program.iteration():
                    yield position.step
                warms_up = loop.attempted and not membership.was_member
                position.step = WARM_UP_STEP if warms_up else self._next_step
                self._end_iteration()
            self._finish(loop.place)

    def epochs(self, total: int) -> Iterator[int]:
        name = f"job.epochs({total})"
        with self._run("epochs", name):
            yield from self._loop.epochs(total, name)
            self._finish(name)

    def _readers(self, same: list[list[int]] | None) -> Readers:
        replica, layout = self._job.replica, self._membership.layout
        readers = Readers(layout, same or [])
        if same is None and layout.sharded and (names := roles.context_dimensions(replica.model)):
            raise ValueError(context_needs_same(names))
        if not (layout.sharded and replica.grid and replica.grid.is_declared):
            return readers
        if same is None:
            raise ValueError(UNDECLARED)
        # A placeholder is cancelled in the gradients of the rank that holds it. That fails if its
        # activations reach another rank's parameters, as they do in expert parallelism.
        if len(readers.among(replica.grid.replica)) > 1:
            for name, ranks in averaging.averaged_over(replica):
                if not readers.covered_by(ranks, replica.grid.replica):
                    raise ValueError(
                        f"papilio: rank {self._membership.rank} cannot use job.batches(), because "
                        "the ranks of its replica would get different batches, but neither DDP nor "
                        f"FSDP averages {name} over them. Add the dimensions of pipeline and "
                        "tensor parallelism to same=. With expert parallelism or your own "
                        "averages, loop with job.steps() and pass the loader in `local`"
                    )
        return readers

    def batches(self, loader: Any, accumulate: int, same: list[list[int]] | None) -> Iterator[Any]:
        count = functools.partial(self._count_batches, loader, accumulate, same)
        return Batches(self._batches(loader, accumulate, same), loader, count)

    def _count_batches(self, loader: Any, accumulate: int, same: list[list[int]] | None) -> int:
        """It is the same on a rank that has returned or resumed, so a schedule may depend on it."""
        readers = self._readers(same)
        repeatable = bool(self._training.validation) or readers.share_batches
        source = source_of(splitting.inner_loader(loader), repeatable, unwraps=True)
        if source.length is None:
            raise TypeError("papilio: job.batches() has no length, because its loader has none")
        if self._job.definition.invited:
            size = size_of(loader, source, accumulate, None)
            return turns.batches_per_rank(source.length, size, len(self._membership.members))
        size = size_of(loader, source, accumulate, readers.count)
        return turns.batches_per_rank(source.length, size, readers.count)

    def _batches(self, loader: Any, accumulate: int, same: list[list[int]] | None) -> Generator:
        readers = self._readers(same)
        loop, repeatable = self._loop, bool(self._training.validation)
        with self._run("batches"):
            outermost = len(loop.running) == 1
            yield from loop.batches(
                loader, accumulate, self._deal, repeatable, readers, unwraps=True
            )
            if outermost:
                self._finish(loop.place)

    def _deal(self, order: Order) -> Iterator[Any]:
        training, loop, position = self._training, self._loop, self._position
        dealer = Dealer(order, self._job, training.progress, bool(training.validation))
        if drives := loop.running[0] != "steps":
            self._assemble(compares=not self.has_framework)
        while loop.in_place:
            before = position.data
            places = dict(training.progress.places)
            dealer.lost.release(training.departures.take_departed())
            if not (dealt := dealer.next(training.excluded)):
                break
            self._untrained = self._untrained or before
            if drives and not self.has_framework:
                training.schedules.before_batch(order, self._untrained[0], dealer.takers)
            self._begin_iteration()
            if training.validation:
                training.validation.assign(dealer.tasks)
            if order.readers.share_batches and dealt.weight and training.gradients.measures:
                training.batch_check.add(dealt.batch, order.readers.of[self._membership.rank])
            ends_step = drives and not position.rounds
            put_back = functools.partial(self._return_to, before, places)
            with _program.iteration(), contextlib.ExitStack() as stack:
                for ddp in () if dealt.averages else self._job.replica.wrappers:
                    stack.enter_context(ddp.no_sync())
                try:
                    yield from loop.lend(dealt.batch, dealt.weight, put_back, ends_step=ends_step)
                except GeneratorExit:
                    training.schedules.on_break(order)
                    raise
            if drives:
                self._end_iteration()
        self._untrained = None
        if not loop.in_place and self._membership.rank == 0:
            self._job.replica.say_once(
                f"the others are already in {position.place}, so rank 0 runs the rest of "
                f"{loop.place} alone, with their newer state. What it evaluates or saves there "
                "does not belong to that epoch; use papilio.leader() instead of rank 0"
            )

    def _return_to(self, before: DataPosition, places: Places) -> None:
        self._position.rewind(before)
        self._training.progress.places = places
        self._training.batch_check.clear()
