"""Cuts an array into parts, which travel and are stored in the form of a codec. It needs no torch.

A part consists of whole pieces (csrc/engine/kernels/pieces.hpp), so the bytes of an array do not
depend on how it is cut. A part is also the unit of each pass, and stays in the processor's cache.
"""

import math
import secrets
from collections.abc import Iterator

import numpy as np

from papilio import _native

_MESSAGE = 256 << 10  # bytes of a part that travels, at most
_MOST_PIECES = 8  # of a part
_LEAST_PARTS = 64  # so that the messages of a small model stay short, for its slow links
_SPARSE_COSINE = 0.63  # of normally distributed values with their sparse form


class Coding:
    """Methods raise ValueError for a part of the wrong size."""

    def __init__(self, size: int, dtype: np.dtype | str, codec: str, travels: bool = True) -> None:
        keys = _native.keys()
        self.size = size
        self.dtype = np.dtype(dtype)
        self.format = keys.PieceFormat(codec, self.dtype.itemsize)
        self.nbytes = self.format.nbytes(size)
        is_raw = self.nbytes == size * self.dtype.itemsize
        self.codec = "raw" if is_raw else codec
        piece = keys.PIECE_BYTES // self.dtype.itemsize
        most = _MESSAGE // self.format.nbytes(piece) if travels else _MOST_PIECES
        length = piece * max(1, min(size // piece // _LEAST_PARTS, most, _MOST_PIECES))
        self.places = [slice(at, min(at + length, size)) for at in range(0, size, length)]
        self.stride = self.format.nbytes(length)  # bytes of each part but the last

    @property
    def cosine(self) -> float:
        """Of a decoded update with the original. As a factor, it restores the original's norm."""
        return _SPARSE_COSINE if self.codec == "sparse" else 1.0

    def length(self, index: int) -> int:
        return self.places[index].stop - self.places[index].start

    def part_bytes(self, index: int) -> int:
        return self.format.nbytes(self.length(index))

    def encode(self, values: np.ndarray) -> bytes:
        """Rounds to the nearest value, with the same bits on every processor."""
        return self.format.encode(values, None, None)

    def split(self, values: np.ndarray) -> Iterator[bytes]:
        return (self.encode(values[place]) for place in self.places)

    def decode(self, index: int, part: bytes) -> np.ndarray:
        values = np.empty(self.length(index), self.dtype)
        self.format.decode(part, values)
        return values

    def norm(self, index: int, part: bytes | np.ndarray) -> float:
        """It is inf unless all values are finite."""
        return root_of(self.format.squares(part, self.length(index)))


class Encoder:
    """Encodes one array after another, so that the rounding errors do not add up.

    With ``feeds_back``, int4 and int2 add each error to the next array, which takes two bytes per
    element. Otherwise, small values are rounded at random.
    """

    def __init__(self, coding: Coding, feeds_back: bool) -> None:
        self.coding = coding
        is_coarse = coding.codec in ("int4", "int2")
        self._residual = np.zeros(coding.size, np.uint16) if feeds_back and is_coarse else None

    def encode(self, place: slice, values: np.ndarray, seed: int | None = None) -> bytes:
        """Several threads may call it for different places."""
        draws = secrets.randbits(64) if seed is None else seed + place.start
        residual = None if self._residual is None else self._residual[place]
        return self.coding.format.encode(values, draws, residual)


def root_of(squares: float) -> float:
    return math.sqrt(squares) if math.isfinite(squares) else math.inf
