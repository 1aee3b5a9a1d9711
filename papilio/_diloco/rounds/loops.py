"""The loops of a DiLoCo job. The members begin and end each one together, with equal weights."""

import contextlib
import pathlib
from collections.abc import Callable, Generator, Iterator
from typing import Any, NoReturn, cast

from papilio._diloco.model.saved_state import SavedState
from papilio._diloco.rounds.batch_group import BatchGroup, open_batch_group
from papilio._diloco.rounds.dealer import ShardDealer, UnitDealer, batch_size_of, open_dealer
from papilio._diloco.rounds.interrupts import DelayedInterrupt
from papilio._diloco.rounds.member import Member
from papilio._diloco.rounds.rounds import AHEAD
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._diloco.rules.meeting_rules import Outcome, Waits
from papilio._job.checkpoints.held_schedule import without_steps
from papilio._job.data.order import Order
from papilio._job.place import Place
from papilio._state import rng


class _Stopped(Exception):
    """Leaves ``job.batches()`` like a ``break``, so that its epoch does not count as complete."""


class DiLoCoLoops:
    def __init__(self, training: DiLoCoTraining, member: Member, samples: int) -> None:
        self.should_stop: Callable[[], bool] | None = None  # a framework's, before each step
        self.was_stopped = False  # the latest job.batches()
        self._training = training
        self._job = training.job
        self._loop = training.loop
        self._membership = training.membership
        self._replica = training.replica
        self._member = member
        # Such a miner follows the validators' schedule and their end, however fast it is.
        self._is_audited = bool(training.job.is_miner and training.job.settings.audit)
        self._samples = samples  # per step
        self._dealt = 0  # samples, in the step under way
        self._items = 0  # the same, but a batch is one item unless the job can divide it
        self._dealer: UnitDealer | ShardDealer | None = None
        self._same: BatchGroup | None = None  # of the latest job.batches()
        self._finished = False  # since the last step
        self._of_batch = 0  # the samples of the current batch that are in _dealt
        self._is_late = not training.membership.was_member
        self._entered: set[str] = set()  # the loops whose body this process has run
        self._order: Order | None = None  # of the latest job.batches()
        self._interrupt: DelayedInterrupt | None = None
        training.before_update = self._begin_own_loop
        self._loop.skips.on_step = self._on_skipped_step

    def _on_skipped_step(self, is_late: bool) -> None:
        self._replica.step += not self._member.handoff.replays
        self._training.repeatable.on_skipped_step()
        self._dealt = self._of_batch if is_late else 0

    def _forget_skipped_batch(self) -> None:
        if self._loop.skips.is_declared:
            self._dealt = max(0, self._dealt - self._of_batch)
            self._of_batch = 0

    def delay_interrupts(self) -> None:
        """Call it on all ranks of the member."""

        def is_training() -> bool:
            is_in_loop = self._loop.running or not self._replica.settled
            return bool(is_in_loop and self._job.local_steps and self._job.group.is_member)

        self._interrupt = DelayedInterrupt(self._job.termination, is_training)

    def close(self) -> None:
        if self._interrupt:
            self._interrupt.close()

    def is_finished(self) -> bool:
        return self._finished and not self._loop.running

    def set_step(self, step: int) -> None:
        if not self._replica.settled:
            raise RuntimeError("papilio: with DiLoCo, set job.step before the loop, on all ranks")
        position = self._job.position
        self._replica.step = position.step = position.saved_step = step

    # Between the settled state and training.

    def _begin_own_loop(self) -> None:
        if self._replica.settled and not self._loop.running and self._job.keep_together():
            self._loop.place = ""
            self._training.equalize()
            self._start()

    def _begin_loop(self) -> None:
        self._loop.attempted = False
        self._training.equalize()
        order = self._job.order
        # This also waits for ranks that still evaluate or save.
        units = self._membership.gather(order.source.unit * order.accumulate if order else 1)
        self._replica.totals.unit = next(iter(units.validators.values()))
        if order and self._job.settings.audit:
            sizes = self._membership.gather(batch_size_of(order)).validators
            self._replica.totals.batch = min(sizes.values())
        self._loop.in_place = self._job.boundary(self._loop.place)
        if self._loop.saver.due:
            self._loop.saver.save_or_log(waits=False)
        self._start()

    def _start(self) -> None:
        self._finished = False
        if self._loop.in_place:
            if order := self._job.order:
                ahead = AHEAD * self._training.every * len(self._membership.members)
                self._dealer = open_dealer(
                    order, self._training, self._member.handoff, ahead, self._same
                )
                if self._job.settings.audit:
                    self._training.repeatable.begin_loop()
            self._member.start(self._loop.place)
            self._job.hangs.on_step()

    def rejoin(self) -> None:
        """Does nothing while the rounds' thread runs, which notices an eviction by itself."""
        if self._replica.settled and not self._membership.joined:
            self._replica.between_steps()
            if not self._membership.was_member:
                self._replica.clear_damage()
            self._loop.in_place = self._job.boundary(self._loop.place)
            self._start()

    def _handle(self, outcome: Outcome) -> None:
        if outcome == Outcome.OUTSIDE:
            if self._membership.joined:  # evicted at a boundary, which the backend has not seen
                self._membership.on_evicted(self._job.local_steps)
            self.rejoin()

    def _end_step(self) -> None:
        if not self._loop.counts:
            self._job.goodput.discard_step()
        self._job.book_step(self._training.excluded)
        self._training.on_local_step()
        may_leave = self._loop.running or self._interrupt
        if may_leave and self._member.host.any(self._job.termination.is_requested):
            self._terminate()
        self._handle(self._member.after_step())

    def _terminate(self) -> NoReturn:
        """Members are at different steps, so each one that leaves has the job save."""
        job = self._job
        saves = job.checkpoints is not None
        has_counted = not job.is_miner and self._member.hand_in(saves) != Outcome.OUTSIDE
        outcome = "its steps have counted" if has_counted else "its last steps do not count"
        if self._interrupt and self._member.host.any(self._interrupt.is_pending):
            self._membership.say(f"leaves after step {self._replica.step} (Ctrl-C); {outcome}")
            self._interrupt.deliver()
        self._membership.say(f"leaves after step {self._replica.step} (SIGTERM); {outcome}")
        job.termination.exit()

    def _settle(self, stops: bool = False, finishes: bool = False) -> None:
        while not self._replica.settled:
            if stops:
                self._member.handoff.stop()
            if finishes:
                self._member.handoff.finish()
            self._handle(self._member.wait(Waits.FOR_END))

    def _finish(self, loop: str) -> None:
        self._job.hangs.on_loop_end()
        self._member.role.finish(loop)
        self._finished = self._loop.in_place = True
        if self._interrupt and self._interrupt.is_pending:
            self._interrupt.deliver()

    def finish(self) -> None:
        if self._loop.running not in ([], ["epochs"]):
            raise RuntimeError(f"papilio: leave job.{self._loop.running[-1]}() before job.finish()")
        if self._loop.running:
            checkpoints = self._job.checkpoints if self._loop.in_place else None
            if checkpoints and (checkpoints.outdated or not self._replica.settled):
                self.save()
            self._settle()
        elif not self._finished:
            self._training.prepare(before_step=True)
            if not self._loop.place:  # other members may have made steps
                self._begin_own_loop()
            if Place.parse(self._loop.place).counts_steps and not self._replica.settled:
                self._member.handoff.stop(at_step=self._replica.step)
            self._settle(stops=True, finishes=True)
            self._finish(self._loop.place or "the script's own loop")

    def stop(self) -> None:
        if "batches" not in self._loop.running:
            raise RuntimeError("papilio: job.stop() is for the body of a loop over job.batches()")
        if not (self._replica.settled or self._is_audited):
            self._member.handoff.close_loop(finishes=True)

    def save(self) -> pathlib.Path | None:
        if self._replica.settled and self._member.handoff.replays:  # the others are not here
            return None
        if self._replica.settled or self._job.settings.checkpoint is None:
            return self._loop.save()
        self._member.handoff.want_save(True)
        has_left = self._loop.place and not self._loop.running  # it may exit next
        if has_left and not (self._job.is_miner or self._replica.in_lockstep):
            self._member.await_save()
        return None

    # The loops.

    def _count_step(self) -> None:
        if not self._replica.settled:
            self._member.count(self._dealt if self._dealer else self._samples, self._items)
        self._dealt = self._items = 0

    def on_step(self) -> None:
        self._loop.require_batches()
        self._forget_skipped_batch()
        self._training.is_updating = False
        self._training.repeatable.shown = None  # the rest of the iteration cannot change the loss
        if self._member.handoff.replays:
            return
        self._count_step()
        if not self._loop.running:
            # The script steps its scheduler later, so the schedule is still that of the old step.
            if not self._replica.settled:
                self._end_step()
            elif self._loop.in_place:
                self.rejoin()
        if self._loop.running != ["steps"]:
            self._replica.step += 1

    @contextlib.contextmanager
    def _run(self, kind: str, name: str = "") -> Iterator[None]:
        if kind == "batches" and self._loop.running == ["steps"]:
            raise RuntimeError(
                "papilio: with DiLoCo, job.batches() cannot run inside job.steps(). Put it inside "
                "job.epochs(), or draw random batches"
            )
        if not self._loop.running or self._loop.running == ["epochs"]:
            self._settle()  # the previous loop may have ended with `break`
        with self._loop.run(kind), contextlib.ExitStack() as stack:
            if len(self._loop.running) == 1:
                stack.enter_context(self._job.termination.caught())
                stack.callback(self._job.hangs.on_loop_end)
                self._training.prepare(before_step=True)
                self._job.definition.begin_loop(name)
                self._training.update_hooks()
            yield

    def _enter_body(self) -> bool:
        """Returns whether this process has not run the body of the current loop before."""
        loop = Place.parse(self._loop.place).loop
        is_first = loop not in self._entered
        self._entered.add(loop)
        return is_first

    @contextlib.contextmanager
    def _without_effect(self) -> Iterator[None]:
        """Runs the body of a loop that had no work left, like a replay. The script may need the
        variables that it sets. The ranks that share their steps all lack work, or none does."""
        state, handoff = SavedState(self._replica, []), self._member.handoff
        handoff.set_replaying(True)
        self._loop.counts = False
        try:
            with without_steps(self._replica):
                yield
        finally:
            handoff.set_replaying(False)
            self._loop.counts = True
            self._loop.attempted = False
            state.restore()
            for optimizer in self._replica.optimizers:
                optimizer.zero_grad()

    def _lend_placeholders(self, order: Order, epoch: int) -> Iterator[Any]:
        """The job may be past its last epoch, for which a dataset need not have any data."""
        position, self._job.order = self._job.position, order
        try:
            current, position.epoch = position.epoch, epoch
            try:
                order.follow(joined=False)
            finally:
                position.epoch = current
            source = order.source if order.reader is None else order.reader
            with self._without_effect():
                for _ in range(order.accumulate):
                    with rng.Sandbox(0).active():  # the ranks in same= need equal batches
                        batch = source.placeholder()
                    yield from self._loop.lend(batch, 0, lambda: None, counts=False)
        finally:
            order.close()
            self._job.order = None

    def values(self) -> NoReturn:
        raise AttributeError(
            "papilio: DiLoCo has no job.values, because its members are at different steps; let "
            "each member evaluate the outer weights in on_round, so that all know the result"
        )

    def progress(self) -> NoReturn:
        raise AttributeError("papilio: DiLoCo has no job.progress; use job.samples")

    def steps(self, total: int) -> Iterator[int]:
        replica = self._replica
        with self._run("steps", f"job.steps({total})"):
            self._loop.place = f"job.steps({total})"
            if self._job.only_serves(self._loop.place):
                return self._finish(self._loop.place)
            self._begin_loop()
            while replica.step < total and self._loop.in_place:
                self._enter_body()
                yield replica.step
                replica.step += 1
                if self._loop.attempted and replica.step < total:
                    if self._member.host.any(self._member.handoff.stops):
                        break
                    self._end_step()
            self._settle(stops=True)
            if replica.step < total and not self._loop.is_shared:
                self._loop.refuse()
            if self._enter_body() and self._is_late and total:
                with self._without_effect():
                    yield max(0, min(replica.step, total) - 1)
            self._finish(self._loop.place)

    def epochs(self, total: int) -> Iterator[int]:
        name = f"job.epochs({total})"
        with self._run("epochs", name):
            if self._job.only_serves(name):
                return self._finish(name)
            for epoch in self._loop.epochs(total, name):
                self._member.was_finished = False
                yield epoch
                self._settle()
                has_ended = Place.parse(self._job.position.place).is_end and self._loop.is_shared
                # In both cases, this member had no batch at which it could break with the others.
                if self._member.was_finished or (has_ended and not self._loop.in_place):
                    break
            self._finish(name)

    def batches(self, loader: Any, accumulate: int, same: list[list[int]] | None) -> Iterator[Any]:
        self._same = open_batch_group(self._training, same)
        with self._run("batches"):
            outermost = len(self._loop.running) == 1
            if outermost and self._job.only_serves("job.batches()"):
                return self._finish("job.batches()")
            self.was_stopped = False
            epoch = self._job.position.epoch
            try:
                yield from self._loop.batches(loader, accumulate, self._deal, repeatable=False)
            except _Stopped:
                self.was_stopped = True
            if self._order and not self.should_stop and self._enter_body():
                yield from self._lend_placeholders(self._order, epoch)
            if outermost:
                self._finish(self._loop.place)

    def _deal(self, order: Order) -> Iterator[Any]:
        self._order = order
        self._training.gradients.watch(self._replica.weights.parameters)
        try:
            self._begin_loop()
            while not self._replica.settled and (dealer := self._dealer):
                has_data = self._member.host.any(dealer.take()) or self._await_data(dealer)
                if dealer is self._dealer and self._stops(has_data):
                    dealer.release()
                    yield from self._finish_audits(dealer)
                    raise _Stopped
                if has_data:
                    counts = not self._member.handoff.miner.in_trial
                    yield from self._lend_batches(dealer, order, counts)
                    if self._loop.attempted:
                        self._end_step()
                if self._has_audit() and dealer is self._dealer:
                    yield from self._replay(dealer)
        finally:
            self._dealer = None
            self._dealt = self._items = 0

    def _stops(self, has_data: bool) -> bool:
        """A step that the script accumulates by itself ends first."""
        if self._replica.settled:
            return False
        stops = (self.should_stop and self.should_stop()) or self._member.handoff.closes
        return self._member.host.any(stops and not (self._dealt and has_data))

    def _finish_audits(self, dealer: UnitDealer | ShardDealer) -> Iterator[Any]:
        member = self._member
        member.handoff.close_loop(finishes=False)
        member.handoff.set_awaiting_audits(not member.host.any(self._dealt))

        def has_audit() -> bool:
            return member.handoff.awaits_audits and member.role.miners.has_audit()

        while dealer is self._dealer and not self._replica.settled:
            if outcome := member.wait(Waits.FOR_END, has_audit):
                self._handle(outcome)
            else:
                yield from self._replay(dealer)
        self._settle(stops=True)

    def _lend_batches(
        self, dealer: UnitDealer | ShardDealer, order: Order, counts: bool
    ) -> Iterator[Any]:
        self._enter_body()
        first_step, repeatable = self._training.first_step, self._training.repeatable
        for number, (batch, samples) in enumerate(dealer.batches(), 1):
            self._training.is_updating = False
            if self._same:
                self._same.verify(batch, self._replica.step)
            self._of_batch = 0 if self._member.handoff.data.follows else samples
            self._dealt += self._of_batch
            self._items += samples if order.items_are_samples else samples > 0
            ends_step = number % order.accumulate == 0
            steps = self._member.handoff.steps
            with contextlib.ExitStack() as stack:
                if self._is_audited:
                    stack.enter_context(repeatable.dictating())
                elif first_step.omits_dropout:
                    stack.enter_context(repeatable.without_dropout())
                first_step.before_batch()
                yield from self._loop.lend(batch, samples > 0, dealer.put_back, counts, ends_step)
            if first_step.is_pending and ends_step:
                first_step.end(order.accumulate, self._loop.attempted)
                self._member.role.on_first_step(order)
            self._forget_skipped_batch()
            # A GradScaler has skipped the step. A replay must not join its batches to the next.
            if self._training.is_updating and self._job.settings.audit:
                self._count_step()
            if self._is_audited and self._member.handoff.steps > steps:
                repeatable.end_step(self._member.host.add_up)

    def _await_data(self, dealer: UnitDealer | ShardDealer) -> bool:
        """Also returns, without data, for an audit or when the loop ends."""
        member = self._member

        def is_ready() -> bool:
            has_audit = member.role.miners.has_audit() and not self._dealt
            return dealer.take() or has_audit or member.handoff.closes

        if outcome := member.wait(Waits.FOR_DATA, is_ready):
            self._handle(outcome)
            return False
        return member.host.any(dealer.has_batches)

    def _has_audit(self) -> bool:
        """A replay must not begin while the script accumulates gradients."""
        miners = self._member.role.miners
        if not miners.replays or self._replica.settled:
            return False
        return self._member.host.any(miners.has_audit() and not self._dealt)

    def _replay(self, dealer: UnitDealer | ShardDealer) -> Iterator[Any]:
        def resume() -> bool:
            self._handle(self._member.after_step())
            return dealer is self._dealer and not self._replica.settled

        with contextlib.closing(
            cast(Generator, self._member.role.miners.replay(resume))
        ) as batches:
            for batch, weight in batches:
                yield from self._loop.lend(batch, weight, lambda: None, counts=False)
        if not self._replica.settled:
            self._end_step()
