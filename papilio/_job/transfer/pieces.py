"""Names the pieces of a state by their hashes, so that a receiver fetches only those it lacks.

A piece lies within one tensor. Its name is a hash of its position there, followed by the SHA-256
of its bytes, so names do not depend on the other tensors of the state.
"""

import bisect
import concurrent.futures
import hashlib
import itertools
import os
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch

from papilio._backend.runtime import _progress
from papilio._state import dtensors
from papilio._state.checksum import bytes_of
from papilio._state.snapshot import Received, Snapshot

SIZE = 256 << 10  # bytes of a piece at most
_LABEL = 16
NAME = _LABEL + 32  # bytes
_THREADS = 8  # at most, for hashing while the members wait
_BATCH = 16  # pieces that a thread takes at once
_REMIND = 2.0  # seconds


class Piece(NamedTuple):
    label: bytes  # the hash of its position
    tensor: int
    start: int  # among all bytes of the state
    stop: int

    @property
    def size(self) -> int:
        return self.stop - self.start


def split(state: Snapshot | Received) -> list[Piece]:
    found, offset = [], 0
    for index, (tensor, paths) in enumerate(zip(state.tensors, state.paths, strict=True)):
        size = dtensors.local(tensor).nbytes
        for at in range(0, size, SIZE):
            position = ascii((list(paths), tensor.dtype, tuple(tensor.shape), at)).encode()
            label = hashlib.sha256(position).digest()[:_LABEL]
            found.append(Piece(label, index, offset + at, offset + min(at + SIZE, size)))
        offset += size
    return found


def extents(state: Snapshot | Received) -> list[range]:
    """Where each tensor lies among all bytes of the state."""
    ends = itertools.accumulate(
        (dtensors.local(tensor).nbytes for tensor in state.tensors), initial=0
    )
    return list(itertools.starmap(range, itertools.pairwise(ends)))


def label_of(name: bytes) -> bytes:
    return name[:_LABEL]


def name_of(label: bytes, data: Any) -> bytes:
    """``label`` may also be another name for the same position."""
    return label_of(label) + hashlib.sha256(data).digest()


def names(
    state: Snapshot | Received, chosen: Sequence[Piece], threads: int = _THREADS
) -> Iterator[bytes]:
    """Yields their names in order, so that the caller can report its progress or stop."""

    def hashed(batch: Sequence[Piece]) -> list[bytes]:
        return [
            name_of(piece.label, state.read(piece.start, piece.stop).numpy()) for piece in batch
        ]

    if threads == 1 or len(chosen) <= _BATCH:
        for piece in chosen:
            yield from hashed([piece])
        return
    with concurrent.futures.ThreadPoolExecutor(min(threads, len(os.sched_getaffinity(0)))) as pool:
        batches = (chosen[first : first + _BATCH] for first in range(0, len(chosen), _BATCH))
        for batch in pool.map(hashed, batches):
            yield from batch


def named(
    state: Snapshot | Received, threads: int = _THREADS, remind: Callable[[], object] = lambda: None
) -> dict[bytes, Piece]:
    """All pieces by name, in order, for a rank whose training waits.

    It calls ``remind()`` regularly, with which a receiver keeps its donor's copy from expiring.
    """
    every = split(state)
    found = {}
    reminded = time.monotonic()
    for name, piece in zip(names(state, every, threads), every, strict=True):
        found[name] = piece
        _progress.advance("hashing the state")
        if time.monotonic() - reminded > _REMIND:
            remind()
            reminded = time.monotonic()
    return found


class Memory:
    """Lets a transfer use the state's own memory instead of a copy."""

    def __init__(self, state: Snapshot | Received) -> None:
        self.extents = extents(state)
        self._tensors = state.tensors

    def messages(self, part: range) -> Iterator[tuple[range, torch.Tensor | None]]:
        """Divides a range in the same way on all ranks. Small tensors share a message.

        The tensor is the message's memory, or None if its bytes have to be copied.
        """
        done = part.start
        first = bisect.bisect_right(self.extents, part.start, key=lambda extent: extent.stop)
        end = bisect.bisect_left(self.extents, part.stop, key=lambda extent: extent.start)
        for index in range(first, end):
            extent = self.extents[index]
            within = range(max(part.start, extent.start), min(part.stop, extent.stop))
            if len(within) < SIZE:
                continue
            if done < within.start:
                yield range(done, within.start), None
            done = within.stop
            tensor = dtensors.local(self._tensors[index])
            if tensor.is_cpu and tensor.is_contiguous():
                yield within, bytes_of(tensor)[within.start - extent.start : done - extent.start]
            else:
                yield within, None
        if done < part.stop:
            yield range(done, part.stop), None


class Selection:
    """Some pieces of a state as one run of bytes, so that small ones share a round trip."""

    def __init__(self, state: Any, pieces: Sequence[Piece]) -> None:
        self._state = state
        self._pieces = pieces
        self._starts = [0, *itertools.accumulate(piece.size for piece in pieces)]
        self.nbytes = self._starts[-1]

    def _ranges(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        first = bisect.bisect_right(self._starts, start) - 1
        for index in range(first, bisect.bisect_left(self._starts, stop)):
            piece = self._pieces[index]
            shift = piece.start - self._starts[index]
            yield max(piece.start, start + shift), min(piece.stop, stop + shift)

    def read(self, start: int, stop: int) -> torch.Tensor:
        return torch.cat([self._state.read(low, high) for low, high in self._ranges(start, stop)])

    def write(self, start: int, data: torch.Tensor) -> None:
        for low, high in self._ranges(start, start + data.numel()):
            self._state.write(low, data[: high - low])
            data = data[high - low :]
