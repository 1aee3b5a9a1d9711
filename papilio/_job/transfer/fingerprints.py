"""Tells whether two ranks of a cluster have the same bytes in a tensor, without sending them.

SHA-256 is slower than a cluster's network, and would copy a GPU's tensors to the host. So each
block of 16 MiB gets two sums like that of ``_state/checksum.py``, with independent keys and all 64
bits. Blocks that differ have equal sums with a probability of about 2^-56 at worst. The keys are no
secret, so ranks that do not trust each other use the names in ``pieces`` instead.
"""

import functools
import hashlib

import torch

from papilio import _native
from papilio._backend.runtime import _progress
from papilio._state import dtensors
from papilio._state.checksum import bytes_of

_SUMS = 2
_COLUMNS = 4096
_ROWS = 1024
_ROW_BYTES = 4 * _COLUMNS
_BLOCK = _ROW_BYTES * _ROWS


def _random(name: str, count: int, dtype: torch.dtype) -> torch.Tensor:
    data = hashlib.shake_128(f"fingerprint {name}".encode()).digest(count * dtype.itemsize)
    return torch.frombuffer(bytearray(data), dtype=dtype) | 1


@functools.cache
def _keys(index: int, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    columns = _random(f"columns {index}", _COLUMNS, torch.int32)
    rows = _random(f"rows {index}", _ROWS, torch.int64)
    return columns.to(device), rows.to(device)


def _sums_on_cpu(block: torch.Tensor) -> torch.Tensor:
    weighted_sum = _native.load().weighted_sum
    sums = [weighted_sum(block, 0, len(block), 0, *_keys(i, block.device)) for i in range(_SUMS)]
    return torch.tensor([(total + 2**63) % 2**64 - 2**63 for total in sums], device="cpu")


def _sums_on_gpu(block: torch.Tensor) -> torch.Tensor:
    padded = torch.cat([block, block.new_zeros(-len(block) % _ROW_BYTES)])
    words = padded.view(torch.int32).view(-1, _COLUMNS)
    sums = []
    for index in range(_SUMS):
        columns, rows = _keys(index, block.device)
        sums.append(((words * columns.long()).sum(1) * rows[: len(words)]).sum())
    return torch.stack(sums)


def room_for(size: int) -> torch.Tensor:
    """For the fingerprint of a tensor with so many bytes."""
    return torch.zeros(len(range(0, size, _BLOCK)), _SUMS, dtype=torch.int64, device="cpu")


def of(tensor: torch.Tensor) -> torch.Tensor:
    """Covers this rank's part of the tensor, and is the same on every device."""
    sums = []
    for block in bytes_of(dtensors.local(tensor)).split(_BLOCK):
        sums.append(_sums_on_gpu(block) if block.is_cuda else _sums_on_cpu(block.cpu()))
        _progress.advance("comparing the state")
    return torch.stack(sums).cpu()
