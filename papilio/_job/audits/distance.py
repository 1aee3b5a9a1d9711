"""How far the gradient that a member sent is from the recomputed one."""

import math
from collections.abc import Iterable, Sequence

import torch
from torch.nn.functional import pad

SKETCH = 251  # sums; a prime, so that they do not follow the columns of a matrix
_BLOCK = 256  # elements that share a scale in a codec
_LEVELS = {"int8": 127, "int4": 7}
_CODEC_STEPS = 1.5  # half a step of rounding, and at most one of error feedback


def norm(tensors: Iterable[torch.Tensor]) -> float:
    """It is inf if an element is not finite."""
    total = math.hypot(*(torch.linalg.vector_norm(t, dtype=torch.float64).item() for t in tensors))
    return total if math.isfinite(total) else math.inf


def sketch(flat: torch.Tensor) -> torch.Tensor:
    """Sums whose distance estimates the distance of two gradients."""
    whole = len(flat) - len(flat) % SKETCH
    sums = flat[:whole].view(-1, SKETCH).sum(0, dtype=torch.float32)
    sums[: len(flat) - whole] += flat[whole:]
    return sums


def _unexplained(sent: torch.Tensor, expected: torch.Tensor, codec: str) -> torch.Tensor:
    difference = (sent.float() - expected.float()).abs()
    if codec not in _LEVELS or len(sent) < _BLOCK:
        return difference
    padding = (0, -len(sent) % _BLOCK)
    largest = pad(expected.float(), padding).view(-1, _BLOCK).abs().amax(1, keepdim=True)
    allowed = largest * (_CODEC_STEPS / _LEVELS[codec])
    return (pad(difference, padding).view(-1, _BLOCK) - allowed).clamp(min=0)


def relative_error(
    chunks: Sequence[tuple[torch.Tensor, torch.Tensor]], floor: float, codec: str = "raw"
) -> float:
    """Takes the sent and the expected values of each chunk, and ignores the codec's rounding.

    A norm below ``floor`` counts as ``floor``, because a tiny gradient is mostly rounding noise.
    """
    distance = norm(_unexplained(sent, expected, codec) for sent, expected in chunks)
    return distance / max(norm(expected for _, expected in chunks), floor, 1e-30)
