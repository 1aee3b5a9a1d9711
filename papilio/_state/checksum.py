"""A checksum of tensors that is computed where they are, and is equal on a CPU and a GPU.

It is a sum of the tensors' 32-bit words modulo 2^64, each multiplied by a key for its position.
The position is a column, a row and a block, and the key is the product of one key for each.
"""

import functools
import hashlib
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import torch

from papilio import _native
from papilio._state import subclasses

_COLUMNS, _ROWS = 4096, 1024
_BLOCK = 4 * _COLUMNS * _ROWS  # bytes; a GPU needs three times as many for a moment


class _Piece(NamedTuple):
    tensor: torch.Tensor  # contiguous
    start: int  # of its bytes
    stop: int
    block: int
    first: int  # word of the block


def _random_bytes(name: str, count: int) -> bytearray:
    return bytearray(hashlib.shake_128(name.encode()).digest(count))


@functools.cache
def _keys(device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    """Odd keys never hide a change of a single word."""
    columns = torch.frombuffer(_random_bytes("columns", 4 * _COLUMNS), dtype=torch.int32) | 1
    rows = torch.frombuffer(_random_bytes("rows", 8 * _ROWS), dtype=torch.int64) | 1
    return (columns, rows) if device.type == "cpu" else (columns.long().to(device), rows.to(device))


@functools.cache
def _block_key(block: int) -> int:
    return int.from_bytes(_random_bytes(f"block {block}", 8), "little", signed=True) | 1


def _pieces(tensors: Iterable[torch.Tensor]) -> Iterator[_Piece]:
    """Each tensor begins at a whole word, and each piece lies within one block."""
    position = 0
    for tensor in itertools.chain.from_iterable(map(subclasses.plain, tensors)):
        tensor = (tensor if tensor.is_cuda else tensor.cpu()).contiguous()
        start, size = 0, tensor.nbytes
        while start < size:
            block, offset = divmod(position + start, _BLOCK)
            stop = min(size, start + _BLOCK - offset)
            yield _Piece(tensor, start, stop, block, offset // 4)
            start = stop
        position += size + -size % 4


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """A view if the tensor is contiguous, and otherwise a copy."""
    return tensor.contiguous().as_strided([tensor.numel()], [1]).view(torch.uint8)


def _sum_on_gpu(pieces: list[_Piece]) -> torch.Tensor:
    """Of adjacent pieces of one block, with a constant number of kernels."""
    columns, rows = _keys(pieces[0].tensor.device)
    zeros = torch.zeros(4 * _COLUMNS, dtype=torch.uint8, device=rows.device)
    row, column = divmod(pieces[0].first, _COLUMNS)
    parts = [zeros[: 4 * column]]
    for tensor, start, stop, _, _ in pieces:
        parts.append(bytes_of(tensor.detach().resolve_conj().resolve_neg())[start:stop])
        parts += [zeros[: -stop % 4]] if stop % 4 else []
    parts.append(zeros[: -sum(map(len, parts)) % len(zeros)])
    words = torch.cat(parts).view(torch.int32).view(-1, _COLUMNS)
    return ((words * columns).sum(1) * rows[row : row + len(words)]).sum()


def pending_checksum(tensors: Iterable[torch.Tensor]) -> int | torch.Tensor:
    """Returns 32 bits without waiting for a GPU. ``read()`` turns them into a number."""
    on_cpu, on_gpus = 0, []
    weighted_sum = _native.load().weighted_sum
    runs = itertools.groupby(_pieces(tensors), lambda piece: (piece.tensor.device, piece.block))
    for (device, block), pieces in runs:
        if device.type == "cuda":
            on_gpus.append(_sum_on_gpu(list(pieces)) * _block_key(block))
        else:
            sums = (
                weighted_sum(p.tensor, p.start, p.stop, p.first, *_keys(device)) for p in pieces
            )
            on_cpu += sum(sums) * _block_key(block)
    total = (on_cpu + 2**63) % 2**64 - 2**63
    if on_gpus:
        total = _stack(on_gpus).sum() + total
    return (total ^ total >> 32) & 0xFFFFFFFF


def checksum(tensors: Iterable[torch.Tensor]) -> int:
    return int(pending_checksum(tensors))


def _stack(scalars: Sequence[torch.Tensor]) -> torch.Tensor:
    return torch.stack([one.to(scalars[0].device) for one in scalars])


def read(values: Sequence[float | torch.Tensor]) -> list[float]:
    """Converts numbers and one-element tensors, with a single wait for the GPU."""
    pending = {i: v for i, v in enumerate(values) if isinstance(v, torch.Tensor) and v.is_cuda}
    scalars = [one.reshape(()).double() for one in pending.values()]
    fetched = dict(zip(pending, _stack(scalars).tolist() if pending else (), strict=True))
    return [float(fetched.get(i, value)) for i, value in enumerate(values)]
