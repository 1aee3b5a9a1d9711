"""Runs a framework's training in ``job.epochs()`` and ``job.batches()``."""

import contextlib
import math
import sys
from collections.abc import Callable, Generator, Iterable
from typing import Any, NamedTuple, cast

from papilio._elastic.loops import SyncLoops
from papilio._elastic.training import SyncTraining
from papilio._job.attachment import Attachment
from papilio._job.data.order import Order
from papilio._job.data.wrappers import is_indexed
from papilio._job.place import Place
from papilio._state import rng
from papilio.integrations._pace import Pace, Plan


class Batch(NamedTuple):
    data: Any
    weight: float  # of its gradient; 0 for a placeholder
    ends_step: bool
    counts: bool
    is_replay: bool  # its step advances nothing, and appears in no log
    generators: dict[str, Any]  # the states with which its step begins, if audits need them


class Course:
    """The course of a training under ``attach()``, in which all members make the same steps."""

    def __init__(self, job: Attachment, pace: Pace, plan: Plan) -> None:
        self.job, self.pace, self.plan = job, pace, plan
        self.step_schedulers: Callable[[], None] = lambda: None  # by one planned step
        self.is_complete = False  # all data of the latest epoch has counted
        self._loop = job._training.loop
        self._membership = job._job.membership
        self._position = job._job.position
        self._stops = self._cuts = False  # the training, and the epoch
        self._loader: Any = None
        self._accumulate = self._unit = 1  # batches per step, and items per batch
        if isinstance(job._loops, SyncLoops):
            job._loops.has_framework = True
        job._job.definition.on_new_data = lambda: pace.repeat_epoch(0, 0)

    # What the framework asks for.

    def stop(self) -> None:
        """Ends the training after this step. A rank that is outside the job has no say."""
        self._stops |= self.job.joined

    def save_at_exit(self, save: Callable[[], str | None]) -> None:
        """``save`` is the collective that saves after SIGTERM. It returns the checkpoint's path."""
        cast(SyncTraining, self.job._training).departures.save = save

    def cut_epoch(self) -> None:
        self._cuts |= self.job.joined

    def weigh(self, batch: Batch) -> None:
        """Call it before the backward pass, if the framework has fetched further batches."""
        self._loop._weigh(batch.weight)
        self._loop.counts = batch.counts
        if self._loop.skips.begin_fetched_batch():
            self._loop.skip()
        rng.restore_global(batch.generators)

    def _generators(self) -> dict[str, Any]:
        return {}

    def shared_weights(self) -> contextlib.AbstractContextManager:
        """Returns a context in which the model has the weights that all members share."""
        return contextlib.nullcontext()

    def dictating_step(self, counter: Any, name: str) -> contextlib.AbstractContextManager:
        """Returns a context for the loss, which may read the framework's count of the steps."""
        return contextlib.nullcontext()

    def next_step(self, counted: int, intervals: Iterable[int]) -> int:
        """The number of the step that begins. The framework has ``counted`` steps so far."""
        return counted + 1

    # The loops.

    @property
    def in_place(self) -> bool:
        """False on a rank that has found the members in a later epoch."""
        return self._loop.in_place

    def epochs(self) -> Generator[int, None, None]:
        total = sys.maxsize if self.plan.epochs is None else self.plan.epochs
        with contextlib.closing(cast(Any, self.job.epochs(total))) as epochs:
            for epoch in epochs:
                self.is_complete = False
                yield epoch
                if not self.in_place:
                    if Place.parse(self._position.place).is_end:
                        self._position.epoch = total  # it joins there, and gets the job's epoch
                elif self._ends_training():
                    break
            else:
                return
        self._finish(f"job.epochs({total})")

    def _ends_training(self) -> bool:
        self._stops = self._anybody(self._stops or self._has_reached_limit())
        if self.is_complete or not self._stops:
            self._begin_epoch()
        return self._stops

    def _anybody(self, flag: bool) -> bool:
        return any(self._membership.gather(flag).validators.values()) and self.job.joined

    def batches(self, loader: Any, accumulate: int) -> Generator[Batch, None, None]:
        """The framework may fetch all batches of a step before it trains on the first one."""
        self._loader, self._accumulate, self._cuts, cut = loader, accumulate, False, True
        with contextlib.closing(cast(Any, self.job.batches(loader, accumulate))) as batches:
            for index, data in enumerate(batches):
                if index % accumulate == 0 and not self._begins_step():
                    break
                self._loop.work += 1
                self._unit = cast(Order, self.job._job.order).source.unit
                is_replay = self.job._replays()
                counts_batches = bool(self._position.shards) and not is_replay
                self.pace.batches += len(self._membership.members) * counts_batches
                ends_step = (index + 1) % accumulate == 0
                weight = self._loop._gradients.weight
                counts = self._loop.counts
                yield Batch(data, weight, ends_step, counts, is_replay, self._generators())
                if ends_step and self._leaves_after_step():
                    break
            else:
                cut = False
        self._end_batches(cut)

    def _begins_step(self) -> bool:
        return not self._has_reached_limit()

    def _leaves_after_step(self) -> bool:
        """A rank that joined at the next boundary would not know of these decisions."""
        return self._stops or self._cuts or self._has_reached_limit()

    def _end_batches(self, cut: bool) -> None:
        self.is_complete = self.in_place and (not cut or self._was_last_step())
        if self.is_complete:
            self._advance_to(self.steps_per_epoch)

    def _was_last_step(self) -> bool:
        return self.plan.batches is not None and self.pace.in_epoch >= self.steps_per_epoch

    def _begin_epoch(self) -> None:
        self.pace.begin_epoch(0, 0)

    def _finish(self, loop: str) -> None:
        cast(SyncLoops, self.job._loops).finish_external(loop)

    # The progress in the data.

    @property
    def steps_per_epoch(self) -> int:
        return self.plan.steps_per_epoch(self._accumulate)

    @property
    def is_exhausted(self) -> bool:
        """Whether the step under way is known to be the epoch's last one."""
        order = self.job._job.order
        return bool(order and self.job.joined and order.exhausted())

    def _planned_batches(self) -> float:
        if self._position.shards:
            return self.pace.batches / self.plan.ranks
        return self._position.cursor / self._unit / self.plan.ranks

    def fraction(self) -> float:
        """Of the epoch, which has a length."""
        if self.is_exhausted or self.is_complete:
            return 1.0
        return min(1.0, self._planned_batches() / (self.plan.batches or 1))

    def keep_pace(self) -> None:
        """Call it after each optimizer step."""
        if self.plan.batches is not None and self.job.joined:
            # The last planned step remains, because a schedule often ends with a rate of 0.
            passed = min(int(self._planned_batches() / self._accumulate), self.steps_per_epoch - 1)
            self._advance_to(self.steps_per_epoch if self.is_exhausted else passed)

    def _advance_to(self, in_epoch: int) -> None:
        if self.plan.follows_data and self.plan.max_steps is not None:
            in_epoch = min(in_epoch, self.plan.max_steps - self.pace.steps)
        for _ in range(self.pace.advance_to(in_epoch) * self.plan.follows_data):
            self.step_schedulers()

    def _has_reached_limit(self) -> bool:
        limit, planned = self.plan.max_steps, self.pace.steps + self.pace.in_epoch
        reached = planned if self.plan.follows_data else self.job._own_step
        return limit is not None and reached >= limit and self.job.joined

    def steps_left(self) -> int:
        """An estimate for a plan that follows the data, which is 0 only at its end."""
        total = self.plan.max_steps or self.steps_per_epoch * (self.plan.epochs or 0)
        planned = total - self.pace.steps - self.pace.in_epoch
        return math.ceil(planned * self.plan.ranks / max(1, len(self._membership.members)))

    # The framework's own checkpoints.

    def place(self) -> dict[str, Any]:
        """The position in the data, as values that JSON can hold."""
        position, pace = self._position, self.pace
        if self.is_complete:
            return {"epoch": position.epoch + 1, "pace": {"steps": pace.steps + pace.in_epoch}}
        names = ["epoch", "seed", "cursor"]
        names += ["order", "shards", "begun"] * (not is_indexed(self._loader))
        return {name: getattr(position, name) for name in names} | {"pace": pace.state_dict()}

    def place_at(self, epoch: int, batches: int, loader: Any, accumulate: int) -> dict[str, Any]:
        """For a checkpoint without ``place()``, from which each rank has had these ``batches``."""
        if batches >= (self.plan.batches or math.inf):
            epoch, batches = epoch + 1, 0
        if batches and not is_indexed(loader):
            self._membership.say("the checkpoint has no position in the stream, which begins again")
            batches = 0
        steps = epoch * self.plan.steps_per_epoch(accumulate)
        unit = getattr(getattr(loader, "batch_sampler", None), "batch_size", None) or 1
        pace = {"steps": steps, "in_epoch": batches // accumulate}
        return {"epoch": epoch, "cursor": batches * self.plan.ranks * unit, "pace": pace}

    def resume(self, place: dict[str, Any]) -> None:
        if self.job.joined:
            self.pace.load_state_dict(place["pace"])
            begun = {int(shard): done for shard, done in place.get("begun", {}).items()}
            names = place.keys() - {"pace"}
            self._position.load_state_dict({name: place[name] for name in names} | {"begun": begun})
