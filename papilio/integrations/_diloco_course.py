"""Runs a framework's training under DiLoCo."""

import contextlib
from collections.abc import Generator, Iterable, Iterator
from typing import Any
from unittest import mock

import torch

from papilio._diloco.records import Round
from papilio._diloco_api import DiLoCo
from papilio._errors import CheckpointError
from papilio._state import dtensors, fsdp, rng
from papilio.integrations._course import Batch, Course
from papilio.integrations._pace import Pace, Plan


class DiLoCoCourse(Course):
    """The members are at different steps, and only meet at the end of an epoch."""

    job: DiLoCo

    def __init__(self, job: DiLoCo, pace: Pace, plan: Plan, saves_epochs: bool) -> None:
        super().__init__(job, pace, plan)
        self._member = job._member
        self._replica = job._training.replica
        self._saves_epochs = saves_epochs
        self._round: int | None = None  # the step of the newest one that the pace has not seen
        self._has_shared_weights = self._has_trained = False
        self._first_step = job.step if job.joined else 0
        job._job.counts_steps = True
        job._loops.should_stop = self._should_stop
        job._job.definition.on_new_data = lambda: pace.repeat_epoch(job.samples, job.step)
        pace.rate = 0.0  # a checkpoint has that of other members

    def on_round(self, one: Round) -> None:
        self._round = one.step

    @property
    def is_training(self) -> bool:
        """Whether the model's parameters are this member's own."""
        return not self._replica.settled

    @contextlib.contextmanager
    def shared_weights(self) -> Iterator[None]:
        model, swaps = self._replica.model, self.is_training and not self._has_shared_weights
        trained = set(map(id, self._replica.trained())) if swaps else ()
        parameters = {name: one for name, one in model.named_parameters() if id(one) in trained}
        own = {
            name: dtensors.local(one).detach().to("cpu", copy=True)
            for name, one in parameters.items()
        }
        if swaps:
            _load(parameters, self.job.outer_state_dict())
            self._has_shared_weights = True
        try:
            yield
        finally:
            fsdp.reshard([model])
            self._has_shared_weights &= not swaps
            for name, one in parameters.items():
                dtensors.local(one).detach().copy_(own[name])

    def dictating_step(self, counter: Any, name: str) -> contextlib.AbstractContextManager:
        shown = self.job._training.repeatable.shown
        return mock.patch.object(counter, name, shown.step) if shown else contextlib.nullcontext()

    def next_step(self, counted: int, intervals: Iterable[int]) -> int:
        """A member that skips ahead stops at the last multiple of each interval on the way."""
        step = self._replica.step + 1
        if not self._has_trained:  # the steps before its arrival were the others' business
            self._has_trained = True
            return step
        multiples = (step - step % one for one in intervals if one)
        return min((one for one in multiples if one > counted), default=step)

    @property
    def _batch_size(self) -> float:
        loader = self._loader
        if size := getattr(getattr(loader, "batch_sampler", None), "batch_size", None):
            return size
        dataset = getattr(loader, "dataset", loader)
        return len(dataset) / (self.plan.batches or 1) if hasattr(dataset, "__len__") else 1

    def batches(self, loader: Any, accumulate: int) -> Generator[Batch, None, None]:
        self._loader = loader
        if not self.pace.rate and self.job.joined:
            self.pace.rate = len(self._membership.members) * self._batch_size * accumulate
        return super().batches(loader, accumulate)

    def _begins_step(self) -> bool:
        return True

    def _should_stop(self) -> bool:
        """One member's decision ends the loop for all."""
        self.keep_pace()
        return self._stops or self._cuts or self._has_reached_limit() or self._member.handoff.stops

    def _generators(self) -> dict[str, Any]:
        job = self.job._job
        is_seeded = self._member.handoff.replays or (job.is_miner and job.settings.audit)
        return rng.global_state() if is_seeded else {}

    def _leaves_after_step(self) -> bool:
        return False

    def _end_batches(self, cut: bool) -> None:
        if self.in_place:
            self._stops |= self._has_reached_limit()  # the pace becomes that of another member
            self.job._loops._settle(stops=True)
            cut = self._anybody(cut or self.job._loops.was_stopped)
        super()._end_batches(cut)

    def _was_last_step(self) -> bool:
        return False

    def _begin_epoch(self) -> None:
        self.pace.begin_epoch(self.job.samples, self.job.step)
        self._round = None
        if self._saves_epochs and self.is_complete:
            try:
                self.job.save()
            except CheckpointError as error:
                self.job._training.loop.saver.on_failure(error)

    def epochs(self) -> Generator[int, None, None]:
        yield from super().epochs()
        if self._first_step == self.job.step > 0:
            self._membership.say(
                f"has trained NOTHING, because {self.job._job.settings.checkpoint} holds the end "
                "of this training. To train from the beginning, remove that folder on all machines"
            )

    def _finish(self, loop: str) -> None:
        self._loop.place = loop
        self.job.finish()

    @property
    def is_exhausted(self) -> bool:
        return False

    def _planned_batches(self) -> float:
        if self._round is not None:
            self.pace.on_round(self._replica.samples, self._round)
            self._round = None
        return self.pace.samples_at(self._replica.step) / self._batch_size


@torch.no_grad()
def _load(parameters: dict[str, Any], whole: dict[str, Any]) -> None:
    for name, parameter in parameters.items():
        held = tuple(dtensors.held(parameter)) if dtensors.is_sharded(parameter) else ...
        dtensors.local(parameter).copy_(whole[name][held])
