"""Keeps a file equal to a chain. Several ranks may share the file, since all write equal bytes."""

import fcntl
import itertools
import os
import pathlib
from collections.abc import Callable
from typing import BinaryIO

from papilio._ledger.chain import Chain
from papilio._ledger.lines import LONGEST_LINE


class LedgerFile:
    def __init__(self, path: pathlib.Path, say: Callable[[str], None]) -> None:
        self._path, self._say = path, say
        self._chain: Chain | None = None
        self._inode = self._lines = self._bytes = 0  # the part that is known to be right
        self._may_replace = True
        self._failing = False

    def save(self, chain: Chain) -> bool:
        """Returns False if another rank is writing. The next call makes up for any failure."""
        if chain is not self._chain:
            self._chain, self._lines, self._bytes, self._may_replace = chain, 0, 0, True
        try:
            if not (self._try_save(chain) or self._try_save(chain)):
                return False
        except BlockingIOError:
            return False
        except OSError as error:
            if not self._failing:
                self._say(
                    f"cannot write the ledger {self._path}: {error.strerror or error}. Training "
                    "continues, and the missing lines are written once you have corrected this"
                )
            self._failing = True
        else:
            self._failing = self._may_replace = False
        return True

    def _try_save(self, chain: Chain) -> bool:
        """Returns False if the file has to be opened again."""
        with open(self._path, "a+b") as file:
            # Waiting would let a frozen rank stop this one. Forked children inherit no POSIX lock.
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            status = os.fstat(file.fileno())
            if not self._path.exists() or not os.path.samestat(status, self._path.stat()):
                return False
            if status.st_ino != self._inode or status.st_size < self._bytes:
                self._inode, self._lines, self._bytes = status.st_ino, 0, 0
            if self._extend(file, chain):
                return True
            self._set_aside()
            return False

    def _extend(self, file: BinaryIO, chain: Chain) -> bool:
        """Returns False if the file has other lines than the chain."""
        file.seek(self._bytes)
        while self._lines < len(chain):
            text, found = chain.text(self._lines), file.readline(LONGEST_LINE)
            if found != text:
                if b"\n" in found or b"\r" in found or len(found) == LONGEST_LINE:
                    return False
                file.truncate(self._bytes)  # drops a line that was cut off
                file.seek(self._bytes)
                file.write(text)
                file.flush()
            self._lines += 1
            self._bytes += len(text)
        return True

    def _set_aside(self) -> None:
        if not self._may_replace:  # two jobs would otherwise replace each other's file forever
            raise OSError("another program has changed it, so move it away")
        names = (pathlib.Path(f"{self._path}.old{n}") for n in itertools.count(1))
        kept = self._path.rename(next(name for name in names if not name.exists()))
        self._say(f"has renamed {self._path} to {kept.name}, as it differs from the job's ledger")
