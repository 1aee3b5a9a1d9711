"""Lets the script's own loop repeat a miner's update, with the miner's weights and steps."""

import contextlib
import time
from collections.abc import Callable, Generator, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch

from papilio._diloco.model import moments, repeatable
from papilio._diloco.model.coding import Coding
from papilio._diloco.model.repeatable import Rates
from papilio._diloco.model.saved_state import SavedState
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._job.checkpoints.held_schedule import without_steps
from papilio._miners.replay import spool, stored_weights, verdict
from papilio._miners.replay.replay_data import ShardData, UnitData
from papilio._miners.replay.sketches import Sketches
from papilio._miners.replay.stored_weights import Term
from papilio._miners.rules.recipe import Recipe
from papilio._state import dtensors, rng
from papilio._state.parts import parameters_of

_MOST_PLACEHOLDERS = 1024  # that complete a short step of a script with its own accumulation
_NUDGE = 1 + 2**-10  # a factor for the weights, which changes the rounding errors of a run

Batches = Generator[tuple[Any, float], None, Any]
Data = UnitData | ShardData


class Task(NamedTuple):
    """What the home of a miner tells the other ranks of its host."""

    seed: int
    trial: bool
    steps: int
    units: list[list[tuple[int, int]]]  # of each rank of the miner
    shards: list[list[tuple[int, int, int, bool]]]
    recipe: Recipe
    starts: list[spool.Address]
    previous: list[spool.Address]  # at most one
    rates: Rates = []  # noqa: RUF012 - the validators' own, of the round in which the update began
    reach: float = 0.0  # the largest norm that the progress of a round can plausibly have


class Result(NamedTuple):
    """Of one run."""

    sketches: np.ndarray
    update: np.ndarray  # at the replay's positions, like the next one
    decay: np.ndarray  # the most that weight decay has contributed
    items: int  # that this rank has found in the data
    is_random: bool  # the script has drawn numbers on the model's device


class Interrupted(Exception):
    """The audit cannot continue now."""


class _Steps:
    """Joins several optimizer steps of the script into one of the miner."""

    def __init__(self, optimizers: list, sketches: Sketches) -> None:
        self.count = 0  # of the miner's steps that have ended
        self._sketches = sketches
        self.completes = False  # the batches so far fill a step
        self.is_between = True  # no gradient is being accumulated
        self.expected = 1.0  # the number of steps for which the batches were weighted
        self._optimizers = optimizers
        self._sums: dict[torch.Tensor, torch.Tensor] = {}
        self._skipped = 0

    def _accumulate(self, optimizer: Any, factor: float = 1.0) -> None:
        for parameter in (one for one in parameters_of(optimizer) if one.grad is not None):
            gradient = dtensors.local(parameter.grad)
            if parameter in self._sums:
                gradient.add_(self._sums.pop(parameter))
            if not self.completes:
                self._sums[parameter] = gradient.clone()
                gradient.zero_()
            elif factor != 1:
                gradient.mul_(factor)

    def skips(self, optimizer: Any) -> bool:
        self._accumulate(optimizer, self.expected / (self._skipped + 1))
        skips = not self.completes
        if not skips:
            self._sketches.record(self.count, parameters_of(optimizer))
        if optimizer is self._optimizers[-1]:
            self._skipped = self._skipped + 1 if skips else 0
            self.completes, self.is_between = False, True
        return skips

    @contextlib.contextmanager
    def hooked(self, training: DiLoCoTraining, rates: Rates) -> Iterator[None]:
        before = (training.skips, training.gradients.on_backward_end)
        training.skips = self.skips
        training.is_replaying = True
        training.repeatable.hold_rates(rates)
        # The script should clip the sum, as the miner has. With several ranks or optimizers, the
        # gradients at the end of a backward pass need not be those of the step.
        if len(self._optimizers) == 1 and not training.replica.in_lockstep:
            training.gradients.on_backward_end = self._on_backward_end
        try:
            yield
        finally:
            training.skips, training.gradients.on_backward_end = before
            training.is_replaying = False
            training.repeatable.hold_rates([])

    def _on_backward_end(self) -> None:
        if self.expected > 1:
            self._accumulate(self._optimizers[0])


class Replay:
    """All ranks of a host run it together. ``on_step`` may raise Interrupted."""

    def __init__(
        self,
        training: DiLoCoTraining,
        host: Host | ShardedHost,
        task: Task,
        codings: tuple[Coding, Coding],
        on_step: Callable[[], None],
        own: SavedState,
    ) -> None:
        """The codings are those of the outer weights and of updates."""
        self._training = training
        self._replica = training.replica
        self._host = host
        self._task = task
        self._on_step = on_step
        self._of_weights, self._of_updates = codings
        self.own: SavedState | None = own
        self.positions = verdict.draw_positions(self._of_updates.size, task.seed)
        self.seconds = 0.0  # in the script's steps

    def _bounded_previous(self) -> Iterator[Term]:
        """The script may raise an error at weights that are far from any honest ones."""
        for address in self._task.previous:
            previous = Term(self._of_updates, address, self._of_updates.cosine)
            norm = previous.norm()
            weights = Term(self._of_weights, self._task.starts[0])
            if norm <= self._task.reach or norm <= weights.norm():
                yield previous

    def _warm_up(self, spare: Data) -> Batches:
        """A new optimizer first learns its moments."""
        steps = moments.steps_of(self._replica.optimizers)
        if self._host.any(0 <= steps < len(spare.sizes) / 2):
            yield from self._train(spare)

    def of_miner(self, data: Data, spare: Data) -> Batches:
        """Returns a ``Result``."""
        task = self._task
        self._training.prior.is_suspended = task.trial
        if task.trial or task.recipe.history[0] == 0:
            self._training.repeatable.reset_optimizers()
        else:
            yield from self._warm_up(spare)
            parameters = self._replica.weights.parameters
            optimizers = self._replica.optimizers
            moments.imitate(optimizers, parameters, task.recipe.history, self._host.add_up)
        previous = [] if task.trial else list(self._bounded_previous())
        merges = zip(task.recipe.merges, task.starts, strict=False)
        later = [(step, address) for (step, _), address in merges][1:]
        return (yield from self._train(data, previous, later))

    def of_validator(self, data: Data, spare: Data) -> Batches:
        """Returns the results of three runs on this validator's own data: one like a replay, one
        with a miner's momentum, and one that also has the random numbers of another device."""

        def run(momentum: float, factor: float = 1.0, salt: int = 0) -> Batches:
            assert self.own is not None
            self.own.restore()  # moments from the same batches would lower the agreement
            if not self._task.trial:
                yield from self._warm_up(spare)
            moments.scale_momentum(self._replica.optimizers, momentum)
            return (yield from self._train(data, factor=factor, salt=salt))

        self._training.prior.is_suspended = False
        kept = moments.kept_momentum(moments.YOUNG_STEPS)
        replayed = yield from run(0)
        like = unlike = yield from run(kept, _NUDGE)
        if self._host.any(replayed.is_random):
            unlike = yield from run(kept, _NUDGE, 1 + self._task.seed)
        return replayed, like, unlike

    def _train(
        self,
        data: Data,
        previous: list[Term] | None = None,
        later: list[tuple[int, spool.Address]] | None = None,
        factor: float = 1.0,
        salt: int = 0,
    ) -> Batches:
        """Begins at the task's first weights, and merges the ``later`` ones at their steps."""
        replica = self._replica
        weights = self._of_weights
        if self._task.recipe.training and not replica.model.training:
            replica.model.train()
        start = [Term(weights, self._task.starts[0], factor), *(previous or [])]
        stored_weights.write(replica, start, adds=False)
        origin = stored_weights.parameters_at(replica, self.positions)
        decay = -repeatable.decay_per_step(self._task.rates) * len(data.sizes) * origin
        device = replica.weights.parameters[0].device
        sketches = Sketches(replica.weights.parameters)
        steps = _Steps(replica.optimizers, sketches)
        items = 0
        is_random = False
        with steps.hooked(self._training, self._task.rates):
            for batch in data.batches():
                steps.completes |= batch.ends_step
                steps.is_between = False
                steps.expected = batch.joins
                items += batch.items
                rng.seed_global(batch.seed)
                if salt:
                    rng.generator_of(device).manual_seed(rng.derive(batch.seed, salt))
                seeded = rng.generator_of(device).get_state()
                began = time.monotonic()
                with without_steps(self._replica):
                    yield batch.data, batch.weight
                self.seconds += time.monotonic() - began
                is_random |= not torch.equal(seeded, rng.generator_of(device).get_state())
                if batch.ends_step:
                    yield from self._complete_step(steps, data)
                steps.count += batch.ends_step
                if steps.is_between:
                    self._on_step()
                while steps.is_between and later and later[0][0] <= steps.count:
                    before = stored_weights.parameters_at(replica, self.positions)
                    undone = [term._replace(factor=-term.factor) for term in start]
                    start = [Term(weights, later.pop(0)[1])]
                    stored_weights.write(replica, [*start, *undone], adds=True)
                    origin += stored_weights.parameters_at(replica, self.positions) - before
        found = sketches.take(len(data.sizes), self._host.add_up)
        update = stored_weights.parameters_at(replica, self.positions) - origin
        return Result(found, update, decay, items, is_random)

    def _complete_step(self, steps: _Steps, data: Data) -> Batches:
        for _ in range(_MOST_PLACEHOLDERS):
            if steps.is_between:
                break
            with without_steps(self._replica):
                yield data.placeholder(), 0.0
