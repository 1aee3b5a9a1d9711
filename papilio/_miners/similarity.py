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


def cosine(
    update: Sequence[torch.Tensor], other: Sequence[torch.Tensor], replay: Sequence[torch.Tensor]
) -> float:
    """The mean over the blocks that the ``replay`` has changed."""
    found = [float(a.dot(b)) for a, b, c in zip(update, other, replay, strict=True) if c.any()]
    return sum(found) / len(found) if found else 0.0
