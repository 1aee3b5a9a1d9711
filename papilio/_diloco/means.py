"""Encodes the mean of a round without loss, in about the bytes in which it has travelled.

A mean that has passed through int8 or int4 consists of blocks of small integers with one scale
each. Any other block is kept as it is.
"""

import zlib
from collections.abc import Iterable, Iterator

import numpy as np

_BLOCK = 256  # elements, from the start of a chunk
_PART = 512 * _BLOCK  # its encoding must fit into one message, even in float32
_LEVELS = {"int8": 127, "int4": 7}
_SCALE_BITS = np.uint32(0xFFFFFF80)  # with 17 significant bits, each product is exact


def parts(chunks: Iterable, itemsize: int) -> Iterator[slice]:
    step = _PART * 4 // itemsize
    for chunk in chunks:
        for start in range(chunk.start, chunk.stop, step):
            yield slice(start, min(start + step, chunk.stop))


def encode(values: np.ndarray, codec: str, rounds: bool) -> bytes:
    """With ``rounds``, it first changes the values as the codec would have."""
    blocks = np.pad(values, (0, -len(values) % _BLOCK)).reshape(-1, _BLOCK)
    with np.errstate(all="ignore"):
        scales = np.abs(blocks).max(1).astype(np.float32) / np.float32(_LEVELS.get(codec, 1))
        scales = (scales.view(np.uint32) & _SCALE_BITS).view(np.float32)
        codes = np.rint(blocks / np.where(scales > 0, scales, 1)[:, None]).astype(np.int8)
        decoded = (codes * scales[:, None]).astype(values.dtype)
    if rounds and codec in _LEVELS and np.isfinite(decoded).all():
        values[:], blocks = decoded.reshape(-1)[: len(values)], decoded
    exact = (decoded == blocks).all(1)
    rest = blocks[~exact].view(np.uint8).reshape(-1, values.itemsize).T  # planes of zeros compress
    data = b"".join(one.tobytes() for one in (exact, scales[exact], codes[exact], rest))
    return zlib.compress(data, 0 if codec == "int8" and exact.all() else 1)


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
