"""Keeps arrays in files, because a validator holds several for each of its miners."""

import contextlib
import os
import pathlib
import secrets
import weakref
from collections.abc import Callable, Iterable

from papilio import _native
from papilio._diloco.model.coding import Coding

Address = str  # a path, for the other processes of this host
_BLOCK = 256 << 10  # bytes


class Stored:
    """Its file is deleted once nothing refers to it. Methods raise OSError."""

    def __init__(self, spool: "Spool", name: str, checksum: int = 0) -> None:
        self.name = name
        self.checksum = checksum
        self.address = str(spool.folder / name)
        self._spool = spool
        self.size = 0
        weakref.finalize(self, spool.remove, name).atexit = False

    def append(self, piece: bytes) -> None:
        while True:
            try:
                self._spool.write(self.name, self.size, piece)
                break
            except OSError as error:
                if not self._spool.make_room(error):
                    raise
        self.size += len(piece)
        self.checksum = _native.keys().crc32c(piece, self.checksum)

    def read(self, index: int) -> bytes:
        return read(self._spool.coding, self.address, index)

    def checksum_now(self, add: Callable[[memoryview, int], int]) -> int | None:
        checksum = 0
        block = memoryview(bytearray(_BLOCK))
        with contextlib.suppress(OSError), open(self.address, "rb", buffering=0) as file:
            while size := file.readinto(block):
                checksum = add(block[:size], checksum)
            return checksum
        return None

    def is_intact(self) -> bool:
        return self.checksum_now(_native.keys().crc32c) == self.checksum


class Spool:
    """Thread-safe. ``coding`` is that of updates."""

    def __init__(self, coding: Coding, folder: pathlib.Path) -> None:
        self.coding = coding
        self.folder = folder
        self.make_room: Callable[[OSError], bool] = lambda error: False
        self._process: int | None = os.getpid()  # a loader's worker must not delete files

    def reserve(self) -> Stored:
        return Stored(self, secrets.token_hex(8))

    def store(self, pieces: Iterable[bytes]) -> Stored:
        stored = self.reserve()
        for piece in pieces:
            stored.append(piece)
        return stored

    def write(self, name: str, offset: int, data: bytes) -> None:
        if not offset:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open(self.folder / name, "r+b" if offset else "wb") as file:
            file.seek(offset)
            file.write(data)

    def remove(self, name: str) -> None:
        if self._process == os.getpid():
            with contextlib.suppress(OSError):
                (self.folder / name).unlink()

    def close(self) -> None:
        """Leaves the remaining files to the next process."""
        self._process = None
        with contextlib.suppress(OSError):
            self.folder.rmdir()


def read(coding: Coding, address: Address, index: int) -> bytes:
    """Returns one part of the stored array."""
    size = coding.part_bytes(index)
    descriptor = os.open(address, os.O_RDONLY)
    try:
        part = os.pread(descriptor, size, index * coding.stride)
    finally:
        os.close(descriptor)
    if len(part) < size:
        raise OSError(f"{address} is truncated")
    return part
