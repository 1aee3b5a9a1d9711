"""What an all-reduce must have produced, from its report and the inputs (docs/guarantees.md).

Independent of the code under test: numpy in float64 over integer-valued inputs.
"""

import numpy as np
import torch

DTYPES = {
    "float32": torch.float32,
    "float64": torch.float64,
    "bfloat16": torch.bfloat16,
    "float16": torch.float16,
}


# Inputs repeat after so many elements: a prime, so that no chunk that lands in a wrong place fits.
PERIOD = 65521


def values(rank: int, salt: int) -> np.ndarray:
    """One period of the input of a rank: small integers, different for every rank and index."""
    index = np.arange(PERIOD, dtype=np.uint32)
    mixed = (index + np.uint32(rank * 13 + salt * 31)) ^ (
        (index >> np.uint32(8)) * np.uint32(rank + 1)
    )
    return ((mixed & np.uint32(63)) + np.uint32(1)).astype(np.float32)


def periods(elements: torch.Tensor, start: int):
    """Pieces of a tensor that begins at element ``start`` of an endless repetition, each with the
    part of a period that it has to hold: a large tensor takes one pass and no copy."""
    first = -start % PERIOD
    whole = max(0, elements.numel() - first) // PERIOD * PERIOD
    yield elements[:first], slice(start % PERIOD, start % PERIOD + min(first, elements.numel()))
    yield elements[first : first + whole].view(-1, PERIOD), slice(0, PERIOD)
    rest = elements[first + whole :]
    yield rest, slice(0, rest.numel())


def tensor(rank: int, salt: int, numel: int, dtype: str = "float32") -> torch.Tensor:
    period = torch.from_numpy(values(rank, salt)).to(DTYPES[dtype])
    out = torch.empty(numel, dtype=DTYPES[dtype])
    for piece, part in periods(out, 0):
        piece.copy_(period[part])
    return out


def count_different(elements: torch.Tensor, start: int, period: torch.Tensor) -> int:
    return sum(
        int((piece != period[part]).count_nonzero()) for piece, part in periods(elements, start)
    )


def expected(source, contributors, n: int, rank: int, salt: int, op: str, weights=None):
    """One period of what the contributors make, in float64, before rounding to the dtype."""
    if source == "local":
        assert list(contributors) == [rank], contributors
    total = np.zeros(PERIOD)  # float64
    weight = 0.0
    for member in contributors:
        w = 1.0 if weights is None else weights[member]
        total += w * values(member, salt)
        weight += w
    if op == "avg":
        return total / weight
    return n * total / weight


def count_wrong(result, report, n, rank, salt, op="sum", dtype="float32", weights=None) -> int:
    """How many elements differ from the report's explanation; also checks the partition."""
    wrong = 0
    next_start = 0
    known: dict = {}
    for chunk in report.chunks:
        assert chunk.start == next_start and chunk.stop > chunk.start, report.chunks
        next_start = chunk.stop
        key = (chunk.source == "local", chunk.contributors)
        if key not in known:
            period = expected(chunk.source, chunk.contributors, n, rank, salt, op, weights)
            known[key] = torch.from_numpy(period).to(DTYPES[dtype])
        wrong += count_different(result[chunk.start : chunk.stop], chunk.start, known[key])
    assert next_start == result.numel(), (next_start, result.numel())
    return wrong
