"""Compares updates on some blocks of their weight matrices.

All updates of a round share a few strong directions, whatever their data. The comparison sets all
singular values to about 1, so that the many weak directions decide, which depend on the samples.
"""

import random
from collections.abc import Sequence
from typing import NamedTuple

import torch

_BLOCKS = 16
_LARGEST = 1 << 19  # elements of a block
_DAMPING = 1e-3  # of the mean eigenvalue; directions below it are mostly rounding


class Block(NamedTuple):
    start: int  # among the elements of all parameters
    rows: int
    columns: int

    @property
    def place(self) -> slice:
        return slice(self.start, self.start + self.rows * self.columns)


def draw_blocks(shapes: Sequence[torch.Size], secret: random.Random) -> list[Block]:
    matrices, vectors, start = [], [], 0
    for shape in shapes:
        if len(shape) > 1 and 1 < shape[0] < shape.numel():
            matrices.append(Block(start, shape[0], shape.numel() // shape[0]))
        elif shape.numel():
            vectors.append(Block(start, 1, min(shape.numel(), _LARGEST)))
        start += shape.numel()
    blocks, choices = [], matrices or vectors
    for first, rows, columns in secret.sample(choices, min(_BLOCKS, len(choices))):
        count = min(rows, max(2, _LARGEST // columns))
        blocks.append(Block(first + secret.randint(0, rows - count) * columns, count, columns))
    return blocks


def directions(blocks: Sequence[Block], values: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Each has the norm 1, or is zero if the values are zero or not finite."""
    return [
        _whitened(flat.view(one.rows, one.columns))
        for one, flat in zip(blocks, values, strict=True)
    ]


def _whitened(matrix: torch.Tensor) -> torch.Tensor:
    if not 0 < (largest := matrix.abs().max().item()) < float("inf"):
        return torch.zeros(matrix.numel())
    with torch.autocast("cpu", enabled=False):
        wide = ((matrix if len(matrix) <= matrix.shape[1] else matrix.T) / largest).float()
        values, vectors = torch.linalg.eigh((wide @ wide.T).double())
        scales = (values.clamp(min=0) + _DAMPING * values.mean()).rsqrt()
        flat = (((vectors * scales) @ vectors.T).float() @ wide).flatten()
    return flat / flat.norm()


def dimensions(replay: Sequence[torch.Tensor]) -> list[float]:
    """How many elements of each block matter. Random values have 3 / n as their fourth moment."""
    moments = (float(one.square().square().sum()) for one in replay)
    return [min(len(one), 3 / m) if m else 0 for one, m in zip(replay, moments, strict=True)]


def cosine(
    update: Sequence[torch.Tensor], other: Sequence[torch.Tensor], weights: Sequence[float]
) -> float:
    """The weighted mean over the blocks, of which the small ones agree or differ by chance."""
    found = (w * float(a.dot(b)) for a, b, w in zip(update, other, weights, strict=True))
    return sum(found) / sum(weights)
