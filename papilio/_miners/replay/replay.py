"""Lets the script's own loop repeat a miner's update, with the miner's weights and steps."""

import contextlib
import time
from collections.abc import Callable, Generator, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch

from papilio._diloco.model.coding import Coding
from papilio._diloco.model.repeatable import Progress, Rates
from papilio._diloco.model.saved_state import SavedState
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._miners.replay import spool, stored_weights, verdict
from papilio._miners.replay.replay_data import ShardData, UnitData
from papilio._miners.replay.sketches import Sketches
from papilio._miners.replay.stored_weights import Term
from papilio._miners.rules.recipe import Recipe
from papilio._state import dtensors, rng
from papilio._state.parts import parameters_of

Batches = Generator[tuple[Any, float], None, Any]
Data = UnitData | ShardData
_CONTROL_STEPS = 8  # later, rounding alone can drive two runs apart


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
    is_old: bool = False  # its evidence has a format before 5
    progress: list[Progress] = []  # noqa: RUF012 - of that round; evidence before format 6 lacks it


class Result(NamedTuple):
    """Of one run."""

    sketches: np.ndarray
    update: np.ndarray  # at the replay's positions
    items: int  # that this rank has found in the data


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
    def hooked(self, training: DiLoCoTraining, task: Task) -> Iterator[None]:
        before = (training.skips, training.gradients.on_backward_end)
        training.skips = self.skips
        training.repeatable.hold(task.rates, *task.progress)
        # The script should clip the sum, as the miner has. With several ranks or optimizers, the
        # gradients at the end of a backward pass need not be those of the step.
        if len(self._optimizers) == 1 and not training.replica.in_lockstep:
            training.gradients.on_backward_end = self._on_backward_end
        try:
            yield
        finally:
            training.skips, training.gradients.on_backward_end = before
            training.repeatable.hold([])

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

    def restore(self) -> None:
        assert self.own is not None
        self.own.restore()

    def _bounded_previous(self) -> Iterator[Term]:
        """The script may raise an error at weights that are far from any honest ones."""
        for address in self._task.previous:
            previous = Term(self._of_updates, address, self._of_updates.cosine)
            norm = previous.norm()
            weights = Term(self._of_weights, self._task.starts[0])
            if norm <= self._task.reach or norm <= weights.norm():
                yield previous

    def run(self, data: Data, is_control: bool = False) -> Batches:
        """Returns a ``Result``. A control has only the first steps, and leaves out the previous
        update, with which a miner could magnify rounding errors."""
        task, replica, repeatable = self._task, self._replica, self._training.repeatable
        start = [Term(self._of_weights, task.starts[0])]
        start += [] if task.trial or is_control else self._bounded_previous()
        later = list(zip(task.recipe.merges, task.starts, strict=False))[1:]
        repeatable.begin_update()
        stored_weights.write(replica, start, adds=False)
        origin = stored_weights.parameters_at(replica, self.positions)
        sketches = Sketches(replica.weights.parameters)
        steps = _Steps(replica.optimizers, sketches)
        items = 0
        with steps.hooked(self._training, task):
            for batch in data.batches():
                steps.completes |= batch.ends_step
                steps.is_between = False
                steps.expected = batch.joins
                items += batch.items
                rng.seed_global(batch.seed)
                began = time.monotonic()
                with repeatable.dictating():
                    yield batch.data, batch.weight
                self.seconds += time.monotonic() - began
                steps.count += batch.ends_step
                if not steps.is_between:
                    continue
                if batch.ends_step:
                    repeatable.end_step(self._host.add_up)
                self._on_step()
                if is_control and steps.count >= _CONTROL_STEPS:
                    break
                while later and later[0][0][0] <= steps.count:
                    before = stored_weights.parameters_at(replica, self.positions)
                    undone = [term._replace(factor=-term.factor) for term in start]
                    start = [Term(self._of_weights, later.pop(0)[1])]
                    stored_weights.write(replica, [*start, *undone], adds=True)
                    origin += stored_weights.parameters_at(replica, self.positions) - before
        for optimizer in () if steps.is_between else replica.optimizers:
            optimizer.zero_grad()  # the script has left out the last step
        found = sketches.take(len(data.sizes), self._host.add_up)
        update = stored_weights.parameters_at(replica, self.positions) - origin
        return Result(found, update, items)
