"""Cuts an array into pieces, which travel and are stored in the form of a codec."""

import math
from collections.abc import Iterator

import numpy as np

from papilio import _native
from papilio._diloco.rounds.means import dither

_PIECE = 256 << 10  # bytes of its elements at most


class Coding:
    def __init__(self, size: int, dtype: np.dtype, codec: str) -> None:
        self.size, self.dtype, self.codec = size, np.dtype(dtype), codec
        step = _PIECE // self.dtype.itemsize
        self.places = [slice(at, min(at + step, size)) for at in range(0, size, step)]
        self.stride = len(self.encode(np.zeros(min(step, size), dtype)))  # bytes of a whole piece
        self.last = len(self.encode(np.zeros(size - self.places[-1].start, dtype)))
        self.nbytes = self.stride * (len(self.places) - 1) + self.last

    def encode(self, values: np.ndarray) -> bytes:
        return _native.keys().encode(self.codec, values)

    def decode(self, index: int, piece: bytes) -> np.ndarray:
        """Raises ValueError if it has a wrong size."""
        place = self.places[index]
        values = np.empty(place.stop - place.start, self.dtype)
        _native.keys().decode(self.codec, piece, values)
        return values

    def split(self, values: np.ndarray) -> Iterator[bytes]:
        return (self.encode(values[place]) for place in self.places)

    def split_without_feedback(self, values: np.ndarray) -> Iterator[bytes]:
        for place in self.places:
            yield self.encode(dither(values[place]) if self.codec == "int4" else values[place])


def norm_of(values: np.ndarray) -> float:
    """It is inf unless all values are finite."""
    with np.errstate(all="ignore"):
        squares = float(np.einsum("i,i", values, values))  # BLAS would start threads
    return math.sqrt(squares) if math.isfinite(squares) else math.inf


def upload_codec(codec: str, audited: bool) -> str:
    """A replay cannot know the error feedback on which int2 depends."""
    return "int4" if audited and codec == "int2" else codec
