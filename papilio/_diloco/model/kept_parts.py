"""Keeps the parts of a result or of a copy of the state for those who download them."""

import contextlib
import os
import pathlib
import tempfile
import weakref
from collections.abc import Sequence
from typing import Any

_SMALL = 1 << 20  # bytes, which do not deserve a file descriptor


class KeptParts(Sequence[bytes]):
    """They lie in a file without a name, or in memory if they are small or the disk is full.

    Any thread may set or read a part. One that has not been set is empty.
    """

    def __init__(self, count: int, stride: int, nbytes: int, folder: pathlib.Path | None) -> None:
        """``stride`` has the most bytes of a part, and ``nbytes`` those of all."""
        self.nbytes = nbytes
        self._stride = stride
        self._parts: list[bytes | int] = [b""] * count  # a number is the size in the file
        self._descriptor: int | None = None
        if nbytes >= _SMALL:
            with contextlib.suppress(OSError):
                self._open(folder)

    def _open(self, folder: pathlib.Path | None) -> None:
        if folder:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder) as file:
            self._descriptor = os.dup(file.fileno())
        weakref.finalize(self, _discard, self._descriptor, os.getpid()).atexit = False

    def __len__(self) -> int:
        return len(self._parts)

    def __setitem__(self, index: int, part: bytes) -> None:
        written = -1
        if self._descriptor is not None:
            with contextlib.suppress(OSError):
                written = os.pwrite(self._descriptor, part, index * self._stride)
        self._parts[index] = written if written == len(part) else part

    def __getitem__(self, index: Any) -> Any:
        """Raises OSError."""
        part = self._parts[index]
        if isinstance(part, bytes):
            return part
        assert self._descriptor is not None
        return os.pread(self._descriptor, part, index * self._stride)


def _discard(descriptor: int, process: int) -> None:
    """A loader's worker inherits the descriptor, and would keep the file's space in use."""
    if os.getpid() == process:
        with contextlib.suppress(OSError):
            os.ftruncate(descriptor, 0)
    os.close(descriptor)
