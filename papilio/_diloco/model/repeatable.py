"""Makes a miner's steps depend only on what its validators know, so that they can replay them."""

import math
from collections.abc import Iterator
from typing import Any

import torch

from papilio._diloco.model.parking import Parking, restored
from papilio._diloco.model.replica import OuterReplica
from papilio._state import dtensors
from papilio._state.snapshot import unpack

_SCHEDULED = ("lr", "momentum", "betas", "weight_decay")
_FIRST_RATE = 0.1  # of the full learning rate, where a warm-up begins at 0
_MOMENTA = ("exp_avg", "momentum_buffer")
SECOND_MOMENTS = ("exp_avg_sq", "square_avg")
PRIOR_STEPS = 8  # for which a newcomer adds the mean of its second moments to them
YOUNG_STEPS = 64  # of an optimizer
_MOST_CHANGE = 10.0  # of the logarithm of the second moments, for a replay
_MOST_STEPS = 1 << 20  # after which an optimizer's bias correction is 1

Rates = list[list[tuple[str, list[float]]]]  # the scheduled values of each parameter group


def _groups(optimizers: list) -> list[dict]:
    return [group for optimizer in optimizers for group in optimizer.param_groups]


def _counters(group: dict) -> dict:
    """Some optimizers keep a part of their state in the parameter groups."""
    return {
        key: value
        for key, value in group.items()
        if isinstance(value, int | float | torch.Tensor) and key not in (*_SCHEDULED, "initial_lr")
    }


def _states(optimizers: list) -> list[dict]:
    found = (state for optimizer in optimizers for state in optimizer.state.values())
    return [state for state in found if isinstance(state, dict)]


def moments_of(optimizers: list, keys: tuple[str, ...]) -> Iterator[torch.Tensor]:
    """Yields this rank's parts of these entries of the states, unless they are quantized."""
    for moments in (state.get(key) for state in _states(optimizers) for key in keys):
        local: Any = dtensors.local(moments) if torch.is_tensor(moments) else None
        if type(local) is torch.Tensor and local.is_floating_point():
            yield local


def kept_momentum(step_size: float = 1.0) -> float:
    """The share with which a miner begins an update. Its step is relative to a validator's.

    A replay cannot know the momentum, but miners would train measurably worse without any. Larger
    steps have less noise, so the same difference in the weights changes their gradients more.
    """
    return 0.5 / math.sqrt(max(step_size, 1))


def decay_per_step(rates: Rates) -> float:
    """The largest share of a weight that decoupled weight decay removes in a step."""
    factors = ([*group.get("lr", ()), *group.get("weight_decay", ())] for group in map(dict, rates))
    return max((math.prod(pair) for pair in factors if len(pair) == 2), default=0.0)


def scale_momentum(optimizers: list, factor: float) -> None:
    for momentum in moments_of(optimizers, _MOMENTA):
        momentum.mul_(factor)


def history_of(optimizers: list) -> tuple[int, float]:
    """Returns the steps so far and the mean logarithm of the second moments, which together decide
    how far a step moves. The steps are 0 for a new state, and -1 if it does not count them."""
    states = _states(optimizers)
    steps = next((int(state["step"]) for state in states if "step" in state), -bool(states))
    means = [moments.mean().cpu() for moments in moments_of(optimizers, SECOND_MOMENTS)]
    levels = [math.log(mean) for mean in map(float, means) if 0 < mean < math.inf]
    return steps, sum(levels) / len(levels) if levels else 0.0


def _prior_after(steps: int, optimizer: torch.optim.Optimizer) -> float:
    """What is left of a newcomer's addition, relative to the moments of its gradients."""
    group = optimizer.param_groups[0]
    beta, *_ = _numbers(group.get("betas"))[1:] or _numbers(group.get("alpha")) or [0.0]
    if not 0 < beta < 1:
        return 0.0
    return PRIOR_STEPS * beta ** (steps - 1) * (1 - beta) / (1 - beta**steps)


def imitate(optimizers: list, history: tuple[int, float]) -> None:
    """Makes the steps as large as those of a miner with that history, and removes the momentum."""
    scale_momentum(optimizers, 0)
    steps, level = history
    if steps <= 0:
        return
    for optimizer in optimizers:
        for moments in moments_of([optimizer], SECOND_MOMENTS):
            moments.add_(moments.mean(), alpha=_prior_after(steps, optimizer))
    change = min(max(level - history_of(optimizers)[1], -_MOST_CHANGE), _MOST_CHANGE)
    for moments in moments_of(optimizers, SECOND_MOMENTS):
        moments.mul_(math.exp(change))
    for state in _states(optimizers):
        if "step" in state:
            state["step"] += min(steps, _MOST_STEPS) - state["step"]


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
    """Controls the optimizers of a miner, and those of a validator during a replay.

    Create it before the first step and before the job resumes.
    """

    def __init__(self, replica: OuterReplica, audited: bool) -> None:
        self._replica = replica
        self._initial = OptimizerStates(replica.optimizers if audited else [], Parking())
        self._held: Rates = []
        self._replaced: list[tuple[dict, str, Any]] = []  # during an optimizer step
        self._hooks: list = []

    def reset_optimizers(self) -> None:
        self._initial.restore(keeps_setup=True)

    def rates_of_round(self) -> Rates:
        """Returns the validators' rates as of the latest round."""
        replica = self._replica
        schedule = replica.schedule() if replica.settled else replica.totals.schedule
        groups = unpack(schedule).get("rates")
        if not (replica.totals.rounds or any(group.get("lr") for group in groups)):
            for group, own in zip(groups, _groups(replica.optimizers), strict=False):
                group["lr"] = _FIRST_RATE * (own.get("initial_lr") or 0)
        return [[(key, _numbers(value)) for key, value in group.items()] for group in groups]

    def hold_rates(self, rates: Rates) -> None:
        """Until the rounds end, steps use these rates. The script still sees its own ones."""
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
                    self._replaced.append((group, key, group[key]))
                    group[key] = _like(group[key], numbers)

    def _after_step(self, *_: Any) -> None:
        while self._replaced:
            group, key, value = self._replaced.pop()
            group[key] = value
