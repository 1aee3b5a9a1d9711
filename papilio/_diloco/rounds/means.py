"""Encodes the mean of a round without loss, in about the bytes in which it has travelled.

A mean that has passed through int8 or int4 consists of blocks of small integers with one scale
each, and one that has passed through int2 has two magnitudes per block. Any other block is kept as
it is.
"""

import zlib
from collections.abc import Iterator

import numpy as np

_BLOCK = 256  # elements, from the start of a reducer's chunk
_ALIGNMENT = 8  # elements, to which chunks are aligned
_PART = 512 << 10  # bytes, so that a part fits into one message whatever its values are
_LEVELS = {"int8": 127, "int4": 7}
_SCALE_BITS = np.uint32(0xFFFFFF80)  # with 17 significant bits, each product is exact
_LEVEL_BITS = np.uint32(0xFFFF0000)  # the levels of int2 are bfloat16 numbers
_SHIFTS = np.arange(0, 8, 2, dtype=np.uint8)  # of the four codes in a byte of int2
_UNPACKED = (np.arange(256, dtype=np.uint8)[:, None] >> _SHIFTS & 3).view(np.uint32)[:, 0]
_generator = np.random.default_rng()


def _to_integers(blocks: np.ndarray, steps: int) -> tuple[np.ndarray, np.ndarray]:
    scales = np.abs(blocks).max(1).astype(np.float32) / np.float32(steps)
    scales = (scales.view(np.uint32) & _SCALE_BITS).view(np.float32)
    return scales, np.rint(blocks / np.where(scales > 0, scales, 1)[:, None]).astype(np.int8)


def dither(values: np.ndarray) -> np.ndarray:
    """Prepares values for int4 without error feedback. A weight that moves much less than its
    neighbours would always be rounded to zero, so it gets a whole step with a matching chance."""
    blocks = np.pad(values, (0, -len(values) % _BLOCK)).reshape(-1, _BLOCK)
    sizes = np.abs(blocks)
    steps = sizes.max(1, keepdims=True) / _LEVELS["int4"]
    if not np.isfinite(steps).all():
        return values
    draws = _generator.random(blocks.shape, np.float32)
    rounded = np.copysign(steps * (draws * steps < sizes), blocks)
    return np.where(sizes < steps / 2, rounded, blocks).reshape(-1)[: len(values)]


def _to_two_bits(blocks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Both levels of a block take the place of its scale."""
    sizes = np.abs(blocks).astype(np.float32).view(np.uint32)
    low, high = sizes.min(1), sizes.max(1)
    codes = np.signbit(blocks).view(np.uint8) | (sizes > low[:, None]).view(np.uint8) << 1
    first, second, third, fourth = (codes[:, shift // 2 :: 4] << shift for shift in _SHIFTS)
    levels = (high & _LEVEL_BITS | low >> 16).view(np.float32)
    return levels, (first | second | third | fourth).view(np.int8)


def _decoded(scales: np.ndarray, codes: np.ndarray) -> np.ndarray:
    if codes.shape[1] == _BLOCK:
        return codes * scales[:, None]
    levels = scales.view(np.uint32)[:, None]
    each = _UNPACKED[codes.view(np.uint8)].view(np.uint8)
    sizes = np.where(each >= 2, levels & _LEVEL_BITS, levels << 16)
    return (sizes | each.astype(np.uint32) << 31).view(np.float32)


class _Blocks:
    def __init__(self, values: np.ndarray, codec: str) -> None:
        padded = np.pad(values, (0, -len(values) % _BLOCK), "edge")
        self.values = blocks = padded.reshape(-1, _BLOCK)
        with np.errstate(all="ignore"):
            if codec == "int2":
                self.scales, self.codes = _to_two_bits(blocks)
            else:
                self.scales, self.codes = _to_integers(blocks, _LEVELS.get(codec, 1))
            self.decoded = _decoded(self.scales, self.codes).astype(values.dtype)
        self.exact = (self.decoded == blocks).all(1)

    def pack(self, level: int) -> bytes:
        """The first byte says how many codes a byte holds."""
        exact, width = self.exact, self.values.itemsize
        rest = self.values[~exact].view(np.uint8).reshape(-1, width).T  # planes of zeros compress
        density = np.uint8(_BLOCK // self.codes.shape[1])
        arrays = (density, exact, self.scales[exact], self.codes[exact], rest)
        return zlib.compress(b"".join(one.tobytes() for one in arrays), level)


def _next_chunk(values: np.ndarray, block: int, codec: str) -> int | None:
    """Where the blocks start anew within that one. Reports do not name the reducers' chunks."""
    for start in range(block + _ALIGNMENT, min(block + _BLOCK, len(values)), _ALIGNMENT):
        if _Blocks(values[start : start + 4 * _BLOCK], codec).exact.all():
            return start
    return None


def encode(values: np.ndarray, codec: str, rounds: bool) -> Iterator[tuple[int, bytes]]:
    """Yields parts, each with its end. With ``rounds``, it first applies the codec to them."""
    if rounds and codec == "int2":
        codec = "int4"  # there is no error feedback here, without which int2 loses too much
    start, coded = 0, codec in (*_LEVELS, "int2")
    while start < len(values):
        part = values[start : start + _PART // values.itemsize]
        if rounds and codec == "int4":
            part[:] = dither(part)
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
    if data[:1] not in (b"\1", b"\4"):
        raise ValueError("papilio: a part of a round's mean has an unknown format")
    exact = np.frombuffer(data, np.bool_, len(blocks), 1)
    count, at, width = int(exact.sum()), 1 + len(blocks), _BLOCK // data[0]
    scales = np.frombuffer(data, np.float32, count, at)
    codes = np.frombuffer(data, np.int8, count * width, at + 4 * count).reshape(-1, width)
    rest = np.frombuffer(data, np.uint8, offset=at + (4 + width) * count)
    blocks[exact] = _decoded(scales, codes)
    blocks[~exact] = (
        rest.reshape(values.itemsize, -1).T.copy().view(values.dtype).reshape(-1, _BLOCK)
    )
    values[:] = blocks.reshape(-1)[: len(values)]
