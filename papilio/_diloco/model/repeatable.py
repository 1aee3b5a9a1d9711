"""Makes a miner's steps depend only on what its validators know, so that they can replay them."""

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from papilio._diloco.model import moments, randomness
from papilio._diloco.model.parking import Parking, restored
from papilio._diloco.model.replica import OuterReplica
from papilio._job.checkpoints.held_schedule import without_steps
from papilio._state.snapshot import unpack

_SCHEDULED = ("lr", "momentum", "betas", "weight_decay")
_FIRST_RATE = 0.1  # of the full learning rate, where a warm-up begins at 0
_FIRST_STEP = 0.1  # of the rate; a new Adam would move all weights equally far

Rates = list[list[tuple[str, list[float]]]]  # the scheduled values of each parameter group


class Progress(NamedTuple):
    """``job.step`` and ``job.samples``."""

    step: int
    samples: int


def most_momentum(every: int) -> float:
    """Adam's momentum ends with each update, so it may delay a gradient by a ninth of a round."""
    return max(0.5, 1 - 9 / every)


def _groups(optimizers: list) -> list[dict]:
    return [group for optimizer in optimizers for group in optimizer.param_groups]


def _counters(group: dict) -> dict:
    """Some optimizers keep a part of their state in the parameter groups."""
    return {
        key: value
        for key, value in group.items()
        if isinstance(value, int | float | torch.Tensor) and key not in (*_SCHEDULED, "initial_lr")
    }


class OptimizerStates:
    """A copy of what the optimizers have learned, without their schedule."""

    def __init__(self, optimizers: list, parking: Parking) -> None:
        self._optimizers = optimizers
        self._states = [parking.park(dict(optimizer.state)) for optimizer in optimizers]
        self._counters = [parking.park(_counters(group)) for group in _groups(optimizers)]

    def restore(self, keeps_setup: bool = False) -> None:
        """With ``keeps_setup``, the groups keep their switches and the keys that were added."""
        for optimizer, state in zip(self._optimizers, self._states, strict=True):
            # Each entry is replaced by itself, so that a GPU never holds two states.
            replaced = dict(optimizer.state)
            optimizer.state.clear()
            for key, entry in state.items():
                optimizer.state[key] = restored(entry)
                replaced.pop(key, None)
        for group, saved in zip(_groups(self._optimizers), self._counters, strict=False):
            for key in () if keeps_setup else _counters(group):
                del group[key]
            for key, value in restored(saved).items():
                if not (keeps_setup and isinstance(value, bool)):
                    group[key] = value


def _numbers(value: Any) -> list[float]:
    """Returns an empty list for anything but numbers, such as a learning rate of None."""
    try:
        return [float(item) for item in (value if isinstance(value, tuple | list) else [value])]
    except (TypeError, ValueError):
        return []


def _like(own: Any, numbers: list[float]) -> Any:
    if isinstance(own, tuple | list):
        return tuple(_like(item, [number]) for item, number in zip(own, numbers, strict=True))
    return torch.full_like(own, numbers[0]) if torch.is_tensor(own) else numbers[0]


class Repeatable:
    """Controls the steps of a miner, and those of a validator during a replay.

    Create it before the first step and before the job resumes.
    """

    def __init__(self, replica: OuterReplica, audited: bool, every: int) -> None:
        self._replica = replica
        self.shown: Progress | None = None  # to the script, in place of this member's own
        self._every = every
        self._origin: Progress | None = None  # of the round in which the update began
        self._steps = 0  # of the update, with those that the script has skipped
        self._initial = OptimizerStates(replica.optimizers if audited else [], Parking())
        self._held: Rates = []
        self._replaced: list[tuple[dict, str, Any]] = []  # during an optimizer step
        self._hooks: list = []
        self._is_first_step = False  # of an update
        self._dropouts: list[tuple[dict, str]] = []

    @property
    def is_active(self) -> bool:
        return bool(self._held) and not self._replica.settled

    def begin_loop(self) -> None:
        self._dropouts = randomness.dropouts_of(self._replica.model)

    @contextlib.contextmanager
    def without_dropout(self) -> Iterator[None]:
        rates = [attributes[name] for attributes, name in self._dropouts]
        for attributes, name in self._dropouts:
            attributes[name] = 0.0
        try:
            yield
        finally:
            for (attributes, name), rate in zip(self._dropouts, rates, strict=True):
                attributes[name] = rate

    @contextlib.contextmanager
    def dictating(self) -> Iterator[None]:
        """For one batch. The loss may depend on ``job.step``, so a miner and its replay see the
        same one. It cycles through the round before the update, and thus ends no loop early."""
        if origin := self._origin:
            step = origin.step - self._every + self._steps % self._every
            self.shown = origin._replace(step=max(step, 0))
        try:
            with without_steps(self._replica), self.without_dropout():
                yield
        finally:
            self.shown = None

    def on_skipped_step(self) -> None:
        self._steps += 1

    def begin_update(self) -> None:
        """The optimizers forget all earlier steps."""
        self._steps = 0
        if not moments.clear_adam(self._replica.optimizers):
            self._initial.restore(keeps_setup=True)
            self._replica.weights.own.update_masters()
        self._is_first_step = True

    def end_step(self, add_up: moments.AddUp) -> None:
        """A collective of the ranks that divide the model."""
        self._steps += 1
        if self._is_first_step:
            optimizers = self._replica.optimizers
            has_moments = moments.estimate(optimizers, self._replica.weights.parameters, add_up)
            # A GradScaler may have skipped the step.
            is_adam = any(map(moments.is_like_adam, _groups(optimizers)))
            self._is_first_step = is_adam and not has_moments

    def rates_of_round(self) -> Rates:
        """Returns the validators' rates as of the latest round."""
        replica = self._replica
        schedule = replica.schedule() if replica.settled else replica.totals.schedule
        groups = unpack(schedule).get("rates")
        if not (replica.totals.rounds or any(group.get("lr") for group in groups)):
            for group, own in zip(groups, _groups(replica.optimizers), strict=False):
                group["lr"] = _FIRST_RATE * (own.get("initial_lr") or 0)
        kinds = (type(one) for one in replica.optimizers for _ in one.param_groups)
        for group, kind in zip(groups, kinds, strict=False):
            if kind in moments.ADAMS:
                first, second = _numbers(group["betas"])
                group["betas"] = (min(first, most_momentum(self._every)), second)
        return [[(key, _numbers(value)) for key, value in group.items()] for group in groups]

    def progress_of_round(self) -> Progress:
        return Progress(self._replica.position.step, self._replica.totals.samples)

    def hold(self, rates: Rates, origin: Progress | None = None) -> None:
        """Until the rounds end, steps use these rates. The script still sees its own ones."""
        self._origin = origin
        self._after_step()  # the script may have failed within a step
        self._held = rates
        while self._hooks and not rates:
            self._hooks.pop().remove()
        for optimizer in self._replica.optimizers if rates and not self._hooks else ():
            self._hooks += [
                optimizer.register_step_pre_hook(torch.compiler.disable(self._before_step)),
                optimizer.register_step_post_hook(torch.compiler.disable(self._after_step)),
            ]

    def _before_step(self, *_: Any) -> None:
        if self._replaced or self._replica.settled:
            return
        for group, rates in zip(_groups(self._replica.optimizers), self._held, strict=False):
            for key, numbers in rates:
                if numbers and group.get(key) is not None:
                    if key == "lr" and self._is_first_step and moments.is_like_adam(group):
                        numbers = [_FIRST_STEP * numbers[0]]
                    self._replaced.append((group, key, group[key]))
                    group[key] = _like(group[key], numbers)

    def _after_step(self, *_: Any) -> None:
        while self._replaced:
            group, key, value = self._replaced.pop()
            group[key] = value
