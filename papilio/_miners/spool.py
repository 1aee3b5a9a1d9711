"""Keeps arrays in a temporary file, because a validator holds several for each of its miners."""

import itertools
import os
import tempfile
import weakref
from collections.abc import Iterable

import numpy as np

from papilio._miners.pieces import Coding

Address = tuple[str, int]  # a path and an offset, for the other processes of this host


class Stored:
    """Its room in the file is used again once nothing refers to it."""

    def __init__(self, spool: "Spool", offset: int) -> None:
        self._spool, self._offset = spool, offset

    def write(self, index: int, piece: bytes) -> None:
        """Raises OSError if the disk is full."""
        spool = self._spool
        if os.pwrite(spool.descriptor, piece, self._at(index)) != len(piece):
            raise OSError("the disk is full")

    def read(self, index: int) -> np.ndarray:
        return _read(self._spool.coding, self._spool.descriptor, self._offset, index)

    def _at(self, index: int) -> int:
        return self._offset + index * self._spool.coding.stride

    @property
    def address(self) -> Address:
        return f"/proc/{os.getpid()}/fd/{self._spool.descriptor}", self._offset


class Spool:
    """Thread-safe."""

    def __init__(self, coding: Coding) -> None:
        self.coding = coding
        self._file = tempfile.TemporaryFile(prefix="papilio-miners-")  # noqa: SIM115
        self.descriptor = self._file.fileno()
        weakref.finalize(self, self._file.close)
        self._free: list[int] = []
        self._fresh = itertools.count(0, coding.nbytes)

    def reserve(self) -> Stored:
        try:
            offset = self._free.pop()
        except IndexError:
            offset = next(self._fresh)
        stored = Stored(self, offset)
        weakref.finalize(stored, self._free.append, offset).atexit = False
        return stored

    def store(self, pieces: Iterable[bytes]) -> Stored:
        stored = self.reserve()
        for index, piece in enumerate(pieces):
            stored.write(index, piece)
        return stored


def _read(coding: Coding, descriptor: int, offset: int, index: int) -> np.ndarray:
    size = coding.last if index == len(coding.places) - 1 else coding.stride
    return coding.decode(index, os.pread(descriptor, size, offset + index * coding.stride))


def add_to(values: np.ndarray, coding: Coding, address: Address, factor: float = 1.0) -> None:
    """Adds a stored array. Raises OSError if its process has ended."""
    path, offset = address
    with open(path, "rb", buffering=0) as file:
        for index, place in enumerate(coding.places):
            values[place] += factor * _read(coding, file.fileno(), offset, index)
