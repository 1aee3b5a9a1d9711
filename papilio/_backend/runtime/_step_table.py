"""The memory through which a launcher follows the optimizer steps of its ranks.

Each rank has a *tick*, which is twice the number of optimizer steps that it has begun, plus one
during the next backward pass. It stays readable after the rank's death. The launcher can also make
rank 0 pause at each tick, until it has looked at the script's checkpoints. Each rank also shows its
last step whose collectives have lacked a rank, and which ranks have gone: a process may take many
steps to end after it has left its group.

On several nodes, the launcher gives rank 0 a *lease* on the checkpoints. It expires while the node
is frozen, so a node that has been replaced meanwhile does not save over its successor's work.
"""

import mmap
import os
import time

from papilio import _native, _proc
from papilio._backend.runtime._job_size import MAX_RANKS

VARIABLE = "PAPILIO_STEPS"
_WATCHES, _LEASE, _COPY, _SIZE, _PAUSES, _REQUESTS, _ANSWERS, _TICKS = range(8)
_LACKING = _TICKS + MAX_RANKS
_MISSED = _LACKING + MAX_RANKS
_BYTES = 8 * (_MISSED + MAX_RANKS)
_COPY_NOTICE = 5.0  # seconds


def lease_clock() -> float:
    """Unlike ``time.monotonic()``, it goes on while the host is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class StepTable:
    """Each cell has one writer while the ranks run, except those of ``missed()``."""

    def __init__(self, descriptor: int) -> None:
        self.path = _proc.path_of(descriptor)
        self._descriptor = descriptor
        self._cells = memoryview(mmap.mmap(descriptor, _BYTES)).cast("q")

    @classmethod
    def create(cls, watches_checkpoints: bool) -> "StepTable":
        descriptor = _native.keys().memfd_create("papilio-steps")
        os.ftruncate(descriptor, _BYTES)
        table = cls(descriptor)
        table._cells[_WATCHES] = watches_checkpoints
        return table

    @classmethod
    def open(cls, path: str) -> "StepTable":
        """Raises OSError."""
        return cls(os.open(path, os.O_RDWR | os.O_CLOEXEC))

    def close(self) -> None:
        os.close(self._descriptor)

    def clear(self, size: int) -> None:
        """Call it while no rank runs, with the number of ranks that will."""
        self._cells[_SIZE] = size
        for index in range(_PAUSES, len(self._cells)):
            self._cells[index] = 0

    @property
    def size(self) -> int:
        return self._cells[_SIZE]

    def lacking_step(self, rank: int) -> int:
        return self._cells[_LACKING + rank]

    def set_lacking_step(self, rank: int, step: int) -> None:
        self._cells[_LACKING + rank] = step

    def missed(self) -> dict[int, int]:
        """The ranks that have gone, each with the first step that has lacked it."""
        steps = self._cells[_MISSED : _MISSED + self.size]
        return {rank: step for rank, step in enumerate(steps) if step}

    def miss(self, rank: int, step: int) -> None:
        self._cells[_MISSED + rank] = self._cells[_MISSED + rank] or step

    def tick(self, rank: int) -> int:
        return self._cells[_TICKS + rank]

    def set_tick(self, rank: int, tick: int) -> None:
        self._cells[_TICKS + rank] = tick

    @property
    def watches_checkpoints(self) -> bool:
        return bool(self._cells[_WATCHES])

    @property
    def lease_end(self) -> float:
        """On ``lease_clock()``. It is 0 if rank 0 needs no lease."""
        return self._cells[_LEASE] / 1000

    @lease_end.setter
    def lease_end(self, seconds: float) -> None:
        self._cells[_LEASE] = int(1000 * seconds)

    @property
    def is_copying(self) -> bool:
        """Whether the launcher copies a checkpoint. It expires, because the launcher may stall."""
        return lease_clock() < self._cells[_COPY] / 1000

    @is_copying.setter
    def is_copying(self, value: bool) -> None:
        self._cells[_COPY] = int(1000 * (lease_clock() + _COPY_NOTICE)) if value else 0

    @property
    def wants_pauses(self) -> bool:
        return bool(self._cells[_PAUSES])

    @wants_pauses.setter
    def wants_pauses(self, wanted: bool) -> None:
        self._cells[_PAUSES] = wanted

    @property
    def is_paused(self) -> bool:
        return self._cells[_REQUESTS] > self._cells[_ANSWERS]

    def pause(self) -> None:
        self._cells[_REQUESTS] += 1

    def release(self) -> None:
        self._cells[_ANSWERS] = self._cells[_REQUESTS]
