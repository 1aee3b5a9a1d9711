"""Gives an optimizer the state with which a miner and its replay begin an update.

Both begin without momentum, and estimate the second moments from the update's first gradient. The
state thus depends only on the weights and the data, and a miner has nothing to report about it.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from papilio._diloco.model.second_moments import Moments, moments_in
from papilio._state import dtensors

ADAMS = {torch.optim.Adam, torch.optim.AdamW}
PRIOR_STEPS = 8  # for which a new optimizer adds the mean of its second moments to them
_ADAM_STEPS = 30  # for which Adam's estimate counts
_FLOOR = 0.2  # of a tensor's mean, for the rows and columns that the first batch has not reached
_OF_ADAM = {"step", "exp_avg", "exp_avg_sq"}

AddUp = Callable[[np.ndarray], np.ndarray]  # over the ranks that divide a model


def steps_of(optimizer: Any) -> int:
    """Returns 0 for a new state, and -1 for one that does not count its steps."""
    states = [state for state in optimizer.state.values() if isinstance(state, dict)]
    return next((int(state["step"]) for state in states if "step" in state), -bool(states))


def is_like_adam(group: dict) -> bool:
    return len(group.get("betas") or ()) > 1 and "eps" in group


def _is_plain_adam(state: Any) -> bool:
    if not (isinstance(state, dict) and state.keys() - {"max_exp_avg_sq"} == _OF_ADAM):
        return False
    squares = dtensors.local(state["exp_avg_sq"])
    return type(squares) is torch.Tensor and squares.is_floating_point()


def clear_adam(optimizers: list) -> bool:
    """Clears the state in place, if it is that of torch's Adam, and returns whether it is.

    New tensors would cost time, and a compiled step would be compiled again for them.
    """
    states = [state for optimizer in optimizers for state in optimizer.state.values()]
    is_adam = set(map(type, optimizers)) <= ADAMS
    if is_adam := is_adam and all(map(_is_plain_adam, states)):
        for value in (value for state in states for value in state.values()):
            dtensors.local(value).zero_()
    return is_adam


def _sides(parameter: torch.Tensor) -> tuple[int, int]:
    """The rows and columns that get an estimate each. A vector gets a single one, because the
    gradient of a bias may consist of rounding errors."""
    return (parameter.shape[0], parameter.shape[1]) if parameter.dim() > 1 else (1, 1)


class _Factored:
    """Adam's second moments of one parameter. Its row of the table has the number of this rank's
    elements, and their sums by row and by column."""

    def __init__(self, state: dict, beta: float, row: np.ndarray) -> None:
        self._state = state
        self._beta = beta
        self._squares = whole = state["exp_avg_sq"]
        self._held = dtensors.held(whole)[:2] if whole.dim() > 1 else [slice(None)] * 2
        local = dtensors.local(whole)
        self._local = local if local.dim() > 1 else local.view(1, 1, -1)
        row[0] = local.numel()
        for axis, sums in enumerate(self._split(row)):
            others = [dim for dim in range(self._local.dim()) if dim != axis]
            sums[self._held[axis]] = self._local.sum(others, dtype=torch.float32).cpu().numpy()

    def _split(self, row: np.ndarray) -> list[np.ndarray]:
        return np.split(row[1:], [_sides(self._squares)[0]])

    def add(self, row: np.ndarray) -> None:
        sides = self._split(row)
        if not 0 < (total := float(sides[0].sum(dtype=float))) < np.inf:
            return
        factors = []
        for axis, sums in enumerate(sides):
            shape = [-1 if dim == axis else 1 for dim in range(self._local.dim())]
            shares = (sums[self._held[axis]] / total * len(sums) + _FLOOR) / (1 + _FLOOR)
            factors.append(torch.from_numpy(shares).to(self._local).view(shape))
        steps = (1 - self._beta**_ADAM_STEPS) / (1 - self._beta)
        self._local.addcmul_(*factors, value=steps * total / float(row[0]))
        self._state["step"] += _ADAM_STEPS


class _Mean:
    """Any other second moments. Their row has the same number, and their sum."""

    def __init__(self, moments: Moments, count: int, row: np.ndarray) -> None:
        self._moments = moments
        row[:2] = count, count * float(moments.mean())

    def add(self, row: np.ndarray) -> None:
        if row[0] and np.isfinite(row[1]):
            self._moments.add(PRIOR_STEPS * float(row[1] / row[0]))


def _groups_with_states(optimizers: list) -> Iterator[tuple[Any, dict, torch.Tensor, dict]]:
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if isinstance(state := optimizer.state.get(parameter), dict):
                    yield optimizer, group, parameter, state


def estimate(optimizers: list, parameters: Sequence[torch.Tensor], add_up: AddUp) -> bool:
    """Spreads the second moments of a first step over each tensor. Returns whether any is positive.

    It is a collective of the ranks that divide the model, and does not depend on that division.
    """
    ends = np.cumsum([3 + sum(_sides(parameter)) for parameter in parameters])
    starts = dict(zip(map(id, parameters), [0, *ends], strict=False))
    table = np.zeros(1 + ends[-1], np.float32)
    found: list[tuple[_Factored | _Mean, slice]] = []
    for optimizer, group, parameter, state in _groups_with_states(optimizers):
        if (start := starts.get(id(parameter))) is None:
            continue
        if _is_plain_adam(state) and is_like_adam(group):
            place = slice(start, start + 1 + sum(_sides(parameter)))
            found.append((_Factored(state, float(group["betas"][1]), table[place]), place))
            continue
        # Adafactor has two arrays for a matrix.
        for first, moments in zip((start, start + 2), moments_in(optimizer, state), strict=False):
            place = slice(first, first + 2)
            found.append((_Mean(moments, dtensors.local(parameter).numel(), table[place]), place))
    table[-1] = any(table[place][1:].any() for _, place in found)
    table = add_up(table)
    for estimated, place in found:
        estimated.add(table[place])
    return bool(table[-1])
