"""Describes the moments of a miner's optimizers briefly, so that a replay can imitate them.

The *level* of a tensor is the logarithm of the mean of its second moments. Together with the number
of steps so far, it decides how far a step moves the tensor.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from papilio._state import dtensors

SECOND_MOMENTS = ("exp_avg_sq", "square_avg")
PRIOR_STEPS = 8  # for which a newcomer adds the mean of its second moments to them
YOUNG_STEPS = 256  # of an optimizer
_MOMENTA = ("exp_avg", "momentum_buffer")
_MOST_LEVELS = 2048  # in a model with more tensors, neighbours share a level
_MOST_CHANGE = 10.0  # of a level, for a replay
_MOST_STEPS = 1 << 20  # after which an optimizer's bias correction is 1

History = tuple[int, list[float]]  # the steps and the levels


def _states(optimizers: list) -> list[dict]:
    found = (state for optimizer in optimizers for state in optimizer.state.values())
    return [state for state in found if isinstance(state, dict)]


def _entries(states: list, keys: tuple[str, ...]) -> Iterator[torch.Tensor]:
    for moments in (state.get(key) for state in states if isinstance(state, dict) for key in keys):
        local: Any = dtensors.local(moments) if torch.is_tensor(moments) else None
        if type(local) is torch.Tensor and local.is_floating_point() and local.numel():
            yield local


def moments_of(optimizers: list, keys: tuple[str, ...]) -> Iterator[torch.Tensor]:
    """Yields this rank's parts of these entries of the states, unless they are quantized."""
    return _entries(_states(optimizers), keys)


def steps_of(optimizers: list) -> int:
    """Returns 0 for a new state, and -1 for one that does not count its steps."""
    states = _states(optimizers)
    return next((int(state["step"]) for state in states if "step" in state), -bool(states))


def kept_momentum(steps: int, step_size: float = 1.0) -> float:
    """The share with which a miner begins an update. Its step is relative to a validator's.

    A replay cannot know the momentum, but miners would train measurably worse without any. Larger
    steps have less noise, so the same difference in the weights changes their gradients more. The
    first steps of a training magnify any difference.
    """
    return 0.0 if 0 <= steps < YOUNG_STEPS else 0.5 / math.sqrt(max(step_size, 1))


def scale_momentum(optimizers: list, factor: float) -> None:
    for momentum in moments_of(optimizers, _MOMENTA):
        momentum.mul_(factor)


def _by_level(optimizers: list, parameters: Sequence) -> Iterator[tuple[int, torch.Tensor]]:
    """Yields the second moments, each with the index of its level."""
    count = min(len(parameters), _MOST_LEVELS)
    for position, parameter in enumerate(parameters):
        states = [optimizer.state.get(parameter) for optimizer in optimizers]
        for moments in _entries(states, SECOND_MOMENTS):
            yield position * count // len(parameters), moments


def totals_of(optimizers: list, parameters: Sequence) -> np.ndarray:
    """Returns the sum and the number of this rank's second moments, for each level."""
    totals = np.zeros((2, min(len(parameters), _MOST_LEVELS)))
    for index, moments in _by_level(optimizers, parameters):
        totals[:, index] += float(moments.mean()) * moments.numel(), moments.numel()
    return totals


def levels_of(totals: np.ndarray) -> list[float]:
    """The totals are those of all ranks that divide the model. The levels are always finite."""
    sums, counts = totals
    means = np.nan_to_num(sums / np.maximum(counts, 1))
    return np.log(np.maximum(means, np.finfo(np.float32).tiny)).round(2).tolist()


def _prior_after(steps: int, optimizer: torch.optim.Optimizer) -> float:
    """What is left of a newcomer's addition, relative to the moments of its gradients."""
    group = optimizer.param_groups[0]
    beta = group["betas"][1] if len(group.get("betas") or ()) > 1 else group.get("alpha")
    if not (isinstance(beta, float | torch.Tensor) and 0 < beta < 1):
        return 0.0
    return float(PRIOR_STEPS * beta ** (steps - 1) * (1 - beta) / (1 - beta**steps))


def imitate(
    optimizers: list,
    parameters: Sequence,
    history: History,
    add_up: Callable[[np.ndarray], np.ndarray] = np.asarray,
) -> None:
    """Makes the steps as large as those of a miner with that history, and removes the momentum.

    The ranks that divide a model ``add_up`` their totals.
    """
    scale_momentum(optimizers, 0)
    steps, levels = history
    if steps <= 0:
        return
    for optimizer in optimizers:
        for moments in moments_of([optimizer], SECOND_MOMENTS):
            moments.add_(moments.mean(), alpha=_prior_after(steps, optimizer))
    totals = add_up(totals_of(optimizers, parameters))
    own = np.array(levels_of(totals))
    changes = np.zeros(len(own))
    if len(levels) == len(own):
        changes += levels - own
    elif len(levels) == 1 and (is_known := totals[0] > 0).any():  # older evidence has their mean
        changes += levels[0] - own[is_known].mean()
    factors = np.exp(changes.clip(-_MOST_CHANGE, _MOST_CHANGE)).tolist()
    for index, moments in _by_level(optimizers, parameters):
        moments.mul_(factors[index])
    for state in _states(optimizers):
        if "step" in state:
            state["step"] += min(steps, _MOST_STEPS) - state["step"]
