"""Compares updates on a block of rows from each of their tensors.

All updates of a round share a few strong directions, whatever their data. The comparison sets all
singular values to about 1, so that the many weak directions decide, which depend on the samples.
"""

import random
from collections.abc import Sequence
from typing import NamedTuple

import torch

_LARGE_BLOCKS = 16
_LARGE = 1 << 19  # elements of each
_OTHERS = 1 << 22  # elements of all other blocks together
_DAMPING = 1e-3  # of the mean eigenvalue; directions below it are mostly rounding
# These limit the size of an update relative to a replay's. It depends on the optimizer's history.
_SMALLEST = 0.125
_LARGEST = 2.0


class Block(NamedTuple):
    start: int  # among the elements of all parameters
    rows: int
    columns: int

    @property
    def place(self) -> slice:
        return slice(self.start, self.start + self.rows * self.columns)


class Excerpt(NamedTuple):
    """The blocks of one update."""

    values: list[torch.Tensor]
    directions: list[torch.Tensor]  # of norm 1, or zero if the values are zero or not finite


def draw_blocks(shapes: Sequence[torch.Size], secret: random.Random) -> list[Block]:
    tensors = []
    start = 0
    for shape in filter(torch.Size.numel, shapes):
        rows = shape[0] if len(shape) > 1 and shape[0] > 1 else shape.numel()
        tensors.append(Block(start, rows, shape.numel() // rows))
        start += shape.numel()
    matrices = [tensor for tensor in tensors if tensor.columns > 1]
    large = secret.sample(matrices, min(_LARGE_BLOCKS, len(matrices)))
    blocks = []
    for tensor in tensors:
        size = _LARGE if tensor in large else min(_LARGE, _OTHERS // len(tensors))
        rows = min(tensor.rows, max(2, size // tensor.columns))
        skipped = secret.randint(0, tensor.rows - rows)
        blocks.append(Block(tensor.start + skipped * tensor.columns, rows, tensor.columns))
    return blocks


def excerpt(
    blocks: Sequence[Block], values: Sequence[torch.Tensor], orthogonal: bool = False
) -> Excerpt:
    """If updates are ``orthogonal``, only their directions and norms resemble the progress."""
    found = Excerpt([], [])
    for block, flat in zip(blocks, values, strict=True):
        direction = _whitened(flat.view(block.rows, block.columns))
        compared = direction * flat.norm() if orthogonal else flat
        found.values.append(compared.float().view(block.rows, block.columns))
        found.directions.append(direction)
    return found


def _whitened(matrix: torch.Tensor) -> torch.Tensor:
    if not 0 < (largest := matrix.abs().max().item()) < float("inf"):
        return torch.zeros(matrix.numel())
    with torch.autocast("cpu", enabled=False):
        wide = ((matrix if len(matrix) <= matrix.shape[1] else matrix.T) / largest).float()
        values, vectors = torch.linalg.eigh((wide @ wide.T).double())
        scales = (values.clamp(min=0) + _DAMPING * values.mean()).rsqrt()
        flat = (((vectors * scales) @ vectors.T).float() @ wide).flatten()
    return flat / flat.norm()


def dimensions(replay: Excerpt) -> list[float]:
    """How many elements of each block matter. Random values have 3 / n as their fourth moment."""
    moments = ((len(flat), float(flat.square().square().sum())) for flat in replay.directions)
    return [min(count, 3 / moment) if moment else 0 for count, moment in moments]


def cosine(update: Excerpt, other: Excerpt, weights: Sequence[float]) -> float:
    """The weighted mean over the blocks, of which the small ones agree or differ by chance."""
    blocks = zip(update.directions, other.directions, weights, strict=True)
    return sum(weight * float(a.dot(b)) for a, b, weight in blocks) / sum(weights)


def _size(values: torch.Tensor) -> float:
    return float(values.double().square().mean().sqrt())


def fits(sent: Excerpt, runs: Sequence[Excerpt]) -> bool:
    """Whether the update has the size of these honest runs, and no tensor is far from theirs."""
    totals = [sum(map(_size, run.values)) for run in runs]
    if not min(totals) * _SMALLEST <= sum(map(_size, sent.values)) <= max(totals) * _LARGEST:
        return False
    usual = max(totals) / len(sent.values)
    for theirs, *own in zip(sent.values, *(run.values for run in runs), strict=True):
        size = max(map(_size, own))
        spread = max(_size(values - own[0]) for values in own)
        # A tensor that hardly moves consists of rounding errors, or of earlier steps' momentum.
        noise = max(0, usual - size)
        chance = max(size, usual) * 2 / len(theirs) ** 0.5
        if min(_size(theirs - values) for values in own) > size + 2 * (spread + noise + chance):
            return False
    return True
