"""Lets the script's own loop repeat a miner's update, with the miner's weights and steps."""

import contextlib
import random
from collections.abc import Callable, Generator, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch

from papilio._diloco.training import DiLoCoTraining
from papilio._miners import saved_state, similarity, spool
from papilio._miners.messages import Recipe
from papilio._miners.pieces import Coding
from papilio._miners.replay_data import Batch, Layout, ShardData, UnitData
from papilio._miners.saved_state import SavedState
from papilio._miners.verification import FIRST_STEPS, WARM_UP_STEPS, Directions, Run
from papilio._state import dtensors
from papilio._state.parts import parameters_of

_MOST_PLACEHOLDERS = 1024  # that complete the last step of a script with its own accumulation

Batches = Generator[tuple[Any, float], None, Any]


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


class Interrupted(Exception):
    """The audit cannot continue now."""


class _Steps:
    """Joins several optimizer steps of the script into one of the miner, at the miner's rates."""

    def __init__(self, optimizers: list) -> None:
        self.completes = False  # the batches so far fill a step
        self.is_between = True  # no gradient is being accumulated
        self.rates: list[float] = []
        self._optimizers = optimizers
        self._sums: dict[torch.Tensor, torch.Tensor] = {}
        self._skipped = 0
        self._own_rates: list[tuple[dict, Any]] = []

    def skips(self, optimizer: Any) -> bool:
        for parameter in (one for one in parameters_of(optimizer) if one.grad is not None):
            earlier, gradient = self._sums.pop(parameter, None), dtensors.local(parameter.grad)
            if not self.completes:
                self._sums[parameter] = gradient.clone() if earlier is None else earlier + gradient
            elif earlier is not None:
                gradient.add_(earlier).div_(self._skipped + 1)
        skips = not self.completes
        if optimizer is self._optimizers[-1]:
            self._skipped = self._skipped + 1 if skips else 0
            self.completes, self.is_between = False, True
        return skips

    @contextlib.contextmanager
    def hooked(self, training: DiLoCoTraining) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            before = torch.compiler.disable(self._set_rates)
            after = torch.compiler.disable(self._restore_rates)
            for optimizer in self._optimizers:
                stack.callback(optimizer.register_step_pre_hook(before).remove)
                stack.callback(optimizer.register_step_post_hook(after).remove)
            stack.callback(self._restore_rates)
            stack.callback(setattr, training, "skips", training.skips)
            training.skips = self.skips
            yield

    def _set_rates(self, *_: Any) -> None:
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        for group, rate in zip(groups, self.rates, strict=False) if not self._own_rates else ():
            if (own := group.get("lr")) is not None:
                self._own_rates.append((group, own))
                group["lr"] = torch.full_like(own, rate) if torch.is_tensor(own) else rate

    def _restore_rates(self, *_: Any) -> None:
        while self._own_rates:
            group, rate = self._own_rates.pop()
            group["lr"] = rate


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
            self.data = ShardData(order.reader, task.shards, task.steps, layout)
        else:
            self.data = UnitData(order, replica.shares.size, task.units, task.steps, layout)
        self.samples = 0  # that this rank has found in the miner's data
        self._first: list[torch.Tensor] = []  # the update of the replay's first steps
        self._rest: list[torch.Tensor] = []  # that of its other steps
        self.own: SavedState | None = SavedState(replica)

    def run(self, kind: Run, decide: Callable[[Directions], int]) -> Batches:
        """``decide`` takes the directions of the update, and returns the next run or 0.

        This returns its last answer. If a control is to follow its first steps, it continues them.
        """
        task, data, replica = self._task, self.data, self._replica
        if task.recipe.training and not replica.model.training:
            replica.model.train()
        controls = kind in (Run.CONTROL, Run.FIRST_STEPS)
        if task.trial or controls:
            replica.clear_damage()
        elif kind != Run.REPLAY and self.own:
            self.own.restore_optimizers()
        # An orthogonalized update only resembles the progress that the miner has kept.
        carries = not (controls and self._training.rule.orthogonalize)
        if controls and not task.trial:
            yield from self._train(data.others(WARM_UP_STEPS, self._secret), carries, merges=False)
        batches = data.others(data.steps, self._secret) if kind == Run.OTHERS else data.claimed()

        def submit(update: list[torch.Tensor]) -> int:
            coded = [*map(self._coded, update)] if controls else update
            return decide(similarity.directions(self.blocks, coded))

        def suffices(first: list[torch.Tensor]) -> bool:
            if kind == Run.REPLAY:
                self._first = first
            return kind == Run.FIRST_STEPS and not submit([*map(torch.add, first, self._rest)])

        if (result := (yield from self._train(batches, carries, True, suffices))) is None:
            return 0
        update, samples = result
        if kind == Run.REPLAY:
            self.samples = samples
            self._rest = [a - b for a, b in zip(update, self._first or update, strict=True)]
        return submit(update)

    def _coded(self, values: torch.Tensor) -> torch.Tensor:
        coding = Coding(len(values), self._of_updates.dtype, self._of_updates.codec)
        pieces = coding.split(values.numpy().astype(coding.dtype))
        return torch.from_numpy(np.concatenate([coding.decode(*one) for one in enumerate(pieces)]))

    def _move(self, terms: list[tuple[Coding, spool.Address, float]], adds: bool) -> None:
        flat = np.zeros(self._of_weights.size, self._of_weights.dtype)
        for term in terms:
            spool.add_to(flat, *term)
        saved_state.write(self._replica, torch.from_numpy(flat), adds)

    def _progress_since(self, origin: list[torch.Tensor]) -> list[torch.Tensor]:
        now = saved_state.read(self._replica, self.blocks)
        return [values - before for values, before in zip(now, origin, strict=True)]

    def _train(
        self,
        batches: Iterator[Batch],
        carries: bool,
        merges: bool,
        suffices: Callable[[list[torch.Tensor]], bool] | None = None,
    ) -> Batches:
        """Returns the update on the blocks and its samples, unless its beginning ``suffices``."""
        task, weights, steps = self._task, self._of_weights, _Steps(self._replica.optimizers)
        offset = [(self._of_updates, address, 1.0) for address in task.previous if carries]
        self._move([(weights, task.starts[0], 1.0), *offset], adds=False)
        origin, start = saved_state.read(self._replica, self.blocks), task.starts[0]
        scale, step, samples = self.data.steps / max(task.steps, 1), 0, 0
        later = [
            (at * scale, one) for (at, _), one in zip(task.recipe.merges, task.starts, strict=True)
        ]
        later = later[1:] if merges else []
        with steps.hooked(self._training):
            for batch in batches:
                share = step / max(self.data.steps - 1, 1)
                steps.rates = [max(0.0, a + share * (b - a)) for a, b in task.recipe.rates]
                steps.completes, steps.is_between = steps.completes or batch.ends_step, False
                samples += batch.samples
                yield batch.data, float(batch.samples > 0)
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
