"""Encodes the mean of a round without loss, in about the bytes in which it has travelled.

A mean that has passed through int8 or int4 consists of blocks of small integers with one scale
each. Any other block is kept as it is.
"""

import zlib
from collections.abc import Iterator

import numpy as np

_BLOCK = 256  # elements, from the start of a reducer's chunk
_ALIGNMENT = 8  # elements, to which chunks are aligned
_PART = 512 << 10  # bytes, so that a part fits into one message whatever its values are
_LEVELS = {"int8": 127, "int4": 7}
_SCALE_BITS = np.uint32(0xFFFFFF80)  # with 17 significant bits, each product is exact


class _Blocks:
    def __init__(self, values: np.ndarray, codec: str) -> None:
        self.values = blocks = np.pad(values, (0, -len(values) % _BLOCK)).reshape(-1, _BLOCK)
        with np.errstate(all="ignore"):
            scales = np.abs(blocks).max(1).astype(np.float32) / np.float32(_LEVELS.get(codec, 1))
            self.scales = scales = (scales.view(np.uint32) & _SCALE_BITS).view(np.float32)
            self.codes = np.rint(blocks / np.where(scales > 0, scales, 1)[:, None]).astype(np.int8)
            self.decoded = (self.codes * scales[:, None]).astype(values.dtype)
        self.exact = (self.decoded == blocks).all(1)

    def pack(self, level: int) -> bytes:
        exact, width = self.exact, self.values.itemsize
        rest = self.values[~exact].view(np.uint8).reshape(-1, width).T  # planes of zeros compress
        arrays = (exact, self.scales[exact], self.codes[exact], rest)
        return zlib.compress(b"".join(one.tobytes() for one in arrays), level)


def _next_chunk(values: np.ndarray, block: int, codec: str) -> int | None:
    """Where the blocks start anew within that one. Reports do not name the reducers' chunks."""
    for start in range(block + _ALIGNMENT, min(block + _BLOCK, len(values)), _ALIGNMENT):
        if _Blocks(values[start : start + 4 * _BLOCK], codec).exact.all():
            return start
    return None


def encode(values: np.ndarray, codec: str, rounds: bool) -> Iterator[tuple[int, bytes]]:
    """Yields parts, each with its end. With ``rounds``, it first applies the codec to them."""
    start, coded = 0, codec in _LEVELS
    while start < len(values):
        part = values[start : start + _PART // values.itemsize]
        blocks = _Blocks(part, codec)
        if coded and rounds and np.isfinite(blocks.decoded).all():
            part[:], blocks.exact[:] = blocks.decoded.reshape(-1)[: len(part)], True
        elif coded and not blocks.exact.all():
            stop = _next_chunk(values, start + _BLOCK * int(blocks.exact.argmin()), codec)
            blocks = _Blocks(part := values[start : stop or start + len(part)], codec)
        start += len(part)
        yield start, blocks.pack(int(codec != "int8" or not blocks.exact.all()))


def decode(packed: bytes, values: np.ndarray) -> None:
    """Fills ``values``. Raises ValueError or zlib.error."""
    blocks = np.empty((-(-len(values) // _BLOCK), _BLOCK), values.dtype)
    data = zlib.decompressobj().decompress(packed, 2 * blocks.nbytes)
    exact = np.frombuffer(data, np.bool_, len(blocks))
    count, at = int(exact.sum()), len(blocks)
    scales = np.frombuffer(data, np.float32, count, at)
    codes = np.frombuffer(data, np.int8, count * _BLOCK, at + 4 * count).reshape(-1, _BLOCK)
    rest = np.frombuffer(data, np.uint8, offset=at + (4 + _BLOCK) * count)
    blocks[exact] = codes * scales[:, None]
    blocks[~exact] = (
        rest.reshape(values.itemsize, -1).T.copy().view(values.dtype).reshape(-1, _BLOCK)
    )
    values[:] = blocks.reshape(-1)[: len(values)]
