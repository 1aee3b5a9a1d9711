"""Lets the script's own loop repeat a miner's update, with the miner's weights and steps."""

import contextlib
import random
from collections.abc import Callable, Generator, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch

from papilio._diloco.model.repeatable import Rates
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._miners.replay import saved_state, similarity, spool
from papilio._miners.replay.replay_data import Batch, Layout, ShardData, UnitData
from papilio._miners.replay.saved_state import SavedState
from papilio._miners.replay.similarity import Excerpt
from papilio._miners.replay.verification import FIRST_STEPS, WARM_UP_STEPS, Run
from papilio._miners.rules.recipe import Recipe
from papilio._miners.transport.pieces import Coding, norm_of
from papilio._state import dtensors, rng
from papilio._state.parts import parameters_of

_MOST_PLACEHOLDERS = 1024  # that complete the last step of a script with its own accumulation
_NUDGE = 1 + 2**-10  # a factor for the weights, which changes the rounding errors of a run

Batches = Generator[tuple[Any, float], None, Any]
_Term = tuple[Coding, spool.Address, float]  # a stored array and its factor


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


class Interrupted(Exception):
    """The audit cannot continue now."""


class _Steps:
    """Joins several optimizer steps of the script into one of the miner."""

    def __init__(self, optimizers: list) -> None:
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
        if optimizer is self._optimizers[-1]:
            self._skipped = self._skipped + 1 if skips else 0
            self.completes, self.is_between = False, True
        return skips

    @contextlib.contextmanager
    def hooked(self, training: DiLoCoTraining, rates: Rates) -> Iterator[None]:
        before = (training.skips, training.gradients.on_backward_end)
        training.skips = self.skips
        training.repeatable.hold_rates(rates)
        # The script should clip the sum, as the miner has. With several ranks or optimizers, the
        # gradients at the end of a backward pass need not be those of the step.
        if len(self._optimizers) == 1 and not training.replica.in_lockstep:
            training.gradients.on_backward_end = self._on_backward_end
        try:
            yield
        finally:
            training.skips, training.gradients.on_backward_end = before
            training.repeatable.hold_rates([])

    def _on_backward_end(self) -> None:
        if self.expected > 1:
            self._accumulate(self._optimizers[0])


class Replay:
    """All ranks of a host run it together. ``on_step`` may raise Interrupted."""

    def __init__(
        self,
        training: DiLoCoTraining,
        task: Task,
        layout: Layout,
        codings: tuple[Coding, Coding],
        on_step: Callable[[], None],
    ) -> None:
        """The codings are those of the outer weights and of updates."""
        replica, order = training.replica, training.job.order
        assert order is not None
        self._training, self._replica, self._task, self._on_step = training, replica, task, on_step
        self._of_weights, self._of_updates = codings
        self._secret = random.Random(task.seed)
        shapes = [one.shape for one in replica.weights.parameters]
        self.blocks = similarity.draw_blocks(shapes, self._secret)
        self.data: UnitData | ShardData
        if order.reader is not None:
            self.data = ShardData(order, task.shards, task.recipe, task.steps, layout)
        else:
            self.data = UnitData(
                order, replica.shares.size, task.units, task.recipe, task.steps, layout
            )
        self.samples = 0  # that this rank has found in the miner's data
        self._first: list[torch.Tensor] = []  # the update of the replay's first steps
        self._rest: list[torch.Tensor] = []  # that of its other steps
        self._previous = [] if task.trial else list(self._bounded_previous())
        self.own: SavedState | None = SavedState(replica)

    def _bounded_previous(self) -> Iterator[_Term]:
        """The script may raise an error at weights that are far from any honest ones."""
        for address in self._task.previous:
            weights = norm_of(self._sum([(self._of_weights, self._task.starts[0], 1.0)]))
            norm = norm_of(self._sum([(self._of_updates, address, 1.0)]))
            if norm <= max(weights, self._task.reach):
                yield self._of_updates, address, 1.0

    def is_refuted(self) -> bool:
        """Whether the data alone contradicts the claim."""
        if 2 * self.data.steps < max(1, min(self._task.steps, self._training.every)):
            return True
        return isinstance(self.data, ShardData) and self.data.has_false_end()

    def excerpt(self, update: list[torch.Tensor]) -> Excerpt:
        return similarity.excerpt(self.blocks, update, self._training.rule.orthogonalize)

    def coded_excerpt(self) -> Excerpt:
        """Of the finished replay."""
        return self.excerpt([*map(self._coded, map(torch.add, self._first, self._rest))])

    def run(self, kind: Run, decide: Callable[[Excerpt], int]) -> Batches:
        """``decide`` takes the update, and returns the next run or 0.

        This returns its last answer. If a control is to follow its first steps, it continues them.
        """
        task, data, replica = self._task, self.data, self._replica
        controls = kind in (Run.CONTROL, Run.FIRST_STEPS)

        def submit(update: list[torch.Tensor]) -> int:
            return decide(self.excerpt([*map(self._coded, update)] if controls else update))

        if controls and task.trial:  # it would repeat the replay exactly
            return decide(self.coded_excerpt())
        if kind != Run.REPLAY and self.own:
            self.own.restore()
        if task.recipe.training and not replica.model.training:
            replica.model.train()
        self._training.prior.is_suspended = task.trial or controls
        if task.trial or controls:
            self._training.repeatable.reset_optimizers()
        if controls:
            yield from self._train(data.others(WARM_UP_STEPS, self._secret), kind, None)
        salt = task.seed if kind == Run.RESEEDED and not data.cut.is_exact else 0
        batches = (
            data.others(data.steps, self._secret) if kind == Run.OTHERS else data.claimed(salt)
        )

        def suffices(first: list[torch.Tensor]) -> bool:
            if kind == Run.REPLAY:
                self._first = first
            return kind == Run.FIRST_STEPS and not submit([*map(torch.add, first, self._rest)])

        if (result := (yield from self._train(batches, kind, suffices))) is None:
            return 0
        update, samples = result
        if kind == Run.REPLAY:
            self.samples = samples
            self._first = self._first or update
            self._rest = [*map(torch.sub, update, self._first)]
        return submit(update)

    def _coded(self, values: torch.Tensor) -> torch.Tensor:
        coding = Coding(len(values), self._of_updates.dtype, self._of_updates.codec)
        pieces = coding.split_without_feedback(values.numpy().astype(coding.dtype))
        return torch.from_numpy(np.concatenate([coding.decode(*one) for one in enumerate(pieces)]))

    def _sum(self, terms: list[_Term]) -> np.ndarray:
        flat = np.zeros(self._of_weights.size, self._of_weights.dtype)
        for term in terms:
            spool.add_to(flat, *term)
        return flat

    def _move(self, terms: list[_Term], adds: bool) -> None:
        saved_state.write(self._replica, torch.from_numpy(self._sum(terms)), adds)

    def _progress_since(self, origin: list[torch.Tensor]) -> list[torch.Tensor]:
        now = saved_state.read(self._replica, self.blocks)
        return [values - before for values, before in zip(now, origin, strict=True)]

    def _train(
        self,
        batches: Iterator[Batch],
        kind: Run,
        suffices: Callable[[list[torch.Tensor]], bool] | None,
    ) -> Batches:
        """Returns the update on the blocks and its samples, unless its beginning ``suffices``.
        Without that function, it only warms the optimizer up."""
        task, weights, steps = self._task, self._of_weights, _Steps(self._replica.optimizers)
        offset = self._previous
        if kind in (Run.CONTROL, Run.FIRST_STEPS) and self._training.rule.orthogonalize:
            offset = []  # such an update only resembles the progress that the miner has kept
        start = task.starts[0]
        self._move([(weights, start, _NUDGE if kind == Run.RESEEDED else 1.0), *offset], adds=False)
        origin = saved_state.read(self._replica, self.blocks)
        device = self._replica.weights.parameters[0].device
        step = samples = 0
        merges = zip(task.recipe.merges, task.starts, strict=False)
        later = [(at, address) for (at, _), address in merges][1:] if suffices else []
        with steps.hooked(self._training, task.rates):
            for batch in batches:
                steps.completes, steps.is_between = steps.completes or batch.ends_step, False
                steps.expected = batch.joins
                samples += batch.samples
                rng.seed_global(batch.seed)
                if kind == Run.RESEEDED:
                    rng.seed_device(device, rng.derive(batch.seed, task.seed))
                yield batch.data, batch.weight
                step += batch.ends_step
                if steps.is_between:
                    self._on_step()
                    if step >= FIRST_STEPS and suffices:
                        if suffices(self._progress_since(origin)):
                            return None
                        suffices = None
                while steps.is_between and later and later[0][0] <= step:
                    progress, target = self._progress_since(origin), later.pop(0)[1]
                    undone = [(coding, address, -1.0) for coding, address, _ in offset]
                    self._move([(weights, target, 1.0), (weights, start, -1.0), *undone], adds=True)
                    origin, start, offset = self._progress_since(progress), target, []
            for _ in range(_MOST_PLACEHOLDERS):
                if steps.is_between:
                    break
                steps.completes = True
                yield self.data.placeholder(), 0.0
        return self._progress_since(origin), samples
