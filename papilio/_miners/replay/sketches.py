"""Reduces the gradient of each step to a few random projections, by which audits compare them."""

import functools
from collections.abc import Sequence

import numpy as np
import torch

from papilio._diloco.model.moments import AddUp
from papilio._miners.rules.recipe import SKETCH_BYTES
from papilio._state import dtensors

PERIOD = 1021  # a prime, so that the signs do not repeat with the rows of a matrix
_VALUES = 4096  # of all tensors together, within the following limits for each one
_WIDTHS = (8, 128)
_ROWS = 1 << 16  # that are summed at once


@functools.cache
def _signs(count: int, device: torch.device, dtype: torch.dtype) -> torch.Tensor:
    """NumPy's legacy generator gives the same bits in all versions."""
    bits = np.random.RandomState(count).randint(2, size=count)
    return torch.from_numpy(2.0 * bits - 1).to(device, dtype)


def fold(flat: torch.Tensor, start: int = 0) -> torch.Tensor:
    """Returns ``PERIOD`` sums, to one of which each element adds with a random sign.

    The elements lie in their tensor from ``start`` on, so the sums of its parts add up.
    """
    dtype = torch.float32 if flat.dtype == torch.float16 else flat.dtype
    signs = _signs(_ROWS, flat.device, dtype)
    sums = torch.zeros(PERIOD, dtype=torch.promote_types(dtype, torch.float32), device=flat.device)
    with torch.autocast(flat.device.type, enabled=False):
        while len(flat):
            row, column = divmod(start, PERIOD)
            row %= _ROWS
            length = min(len(flat), PERIOD - column)
            rows = 1 if column else min(len(flat) // length, _ROWS - row)
            block = flat[: rows * length].view(rows, length).to(dtype)
            sums[column : column + length] += signs[row : row + rows] @ block
            flat = flat[rows * length :]
            start += rows * length
    return sums


def _fold_share(gradient: torch.Tensor, parameter: torch.Tensor) -> torch.Tensor:
    local = dtensors.local(gradient).detach()
    local = local.to_dense() if local.is_sparse else local
    if local.shape == parameter.shape:
        return fold(local.reshape(-1))
    rows, *others = dtensors.held(gradient)
    whole_rows = local
    if local.shape[1:] != parameter.shape[1:]:
        whole_rows = local.new_zeros(len(local), *parameter.shape[1:])
        whole_rows[(slice(None), *others)] = local
    return fold(whole_rows.reshape(-1), rows.start * parameter.shape[1:].numel())


class Sketches:
    """The projections of the gradients in one update, by step and tensor."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._indices = {id(parameter): index for index, parameter in enumerate(parameters)}
        self._shapes = [parameter.shape for parameter in parameters]
        self._width = min(max(_VALUES // len(parameters), _WIDTHS[0]), _WIDTHS[1])
        self._found: list[tuple[int, list[int], torch.Tensor]] = []

    def record(self, step: int, parameters: Sequence[torch.Tensor]) -> None:
        """It does not wait for a GPU."""
        sums = {
            self._indices[id(parameter)]: _fold_share(parameter.grad, parameter).float()
            for parameter in parameters
            if parameter.grad is not None and id(parameter) in self._indices
        }
        if not sums:
            return
        device = next(iter(sums.values())).device
        signs = _signs(PERIOD * self._width, device, torch.float32).view(PERIOD, self._width)
        with torch.autocast(device.type, enabled=False):
            values = torch.stack([row.to(device) for row in sums.values()]) @ signs
        self._found.append((step, list(sums), values))

    def clear(self) -> None:
        self._found = []

    def take(self, steps: int, add_up: AddUp = np.asarray) -> np.ndarray:
        """Returns ``SKETCH_BYTES`` for each step."""
        table = np.zeros((steps, len(self._shapes), self._width), np.float32)
        for step, indices, values in self._found:
            if step < steps:
                table[step, indices] = values.cpu().numpy()
        self.clear()
        return _condense(add_up(table), self._shapes)


def _normalized(table: np.ndarray, axes: tuple[int, ...]) -> np.ndarray:
    norms = np.sqrt(np.square(table).sum(axes, keepdims=True))
    return table / np.where(norms > 0, norms, 1)


def _condense(table: np.ndarray, shapes: Sequence[torch.Size]) -> np.ndarray:
    """The bytes of a step are 0 if its gradient is not finite.

    A tensor counts with the root of its size, and not with its gradient's norm. Otherwise, a miner
    could skip the layers with small gradients. All vectors count as one tensor, because the
    gradient of a bias may consist of rounding errors.
    """
    is_finite = np.isfinite(table).all((1, 2), keepdims=True)
    table = _normalized(np.where(is_finite, table, 0).astype(np.float64), (1, 2))
    sizes = np.array([shape.numel() for shape in shapes])
    is_vector = np.array([shape.numel() == max(shape, default=1) for shape in shapes])
    table[:, ~is_vector] = _normalized(table[:, ~is_vector], (0, 2))
    table[:, is_vector] = _normalized(table[:, is_vector], (0, 1, 2))
    table *= np.where(is_vector, sizes[is_vector].sum(), sizes)[:, None] ** 0.25
    rows = table.reshape(len(table), table.shape[1] * table.shape[2])
    rows = np.pad(rows, ((0, 0), (0, -rows.shape[1] % SKETCH_BYTES)))
    rows = rows.reshape(len(rows), rows.shape[1] // SKETCH_BYTES, SKETCH_BYTES).sum(1)
    largest = np.abs(rows).max(1, keepdims=True)
    return np.rint(127 * rows / np.where(largest > 0, largest, 1)).astype(np.int8)
