"""A member's files, which can be lost, and whose disk can run out of room for evidence."""

import errno
import os
import shutil

from mined_plan import Loss
from virtual_time import current_host, now


class Disk:
    def __init__(self, folder):
        self.checkpoints = folder / "checkpoints"
        self.ledger = folder / "ledger"
        self._full_until = 0.0
        self._room = 0  # bytes

    def _evidence(self):
        return sorted(self.checkpoints.glob(".miners-*/*"))

    def _used(self):
        return sum(path.stat().st_size for path in self._evidence())

    def fill(self, until, draw):
        self._full_until = until
        self._room = self._used() * draw.choice((0, 0.7, 1))

    def has_room(self, size):
        return now() >= self._full_until or self._used() + size <= self._room

    def damage_evidence(self, draw):
        for path in self._evidence():
            size = path.stat().st_size
            if draw.random() < 0.5:
                path.unlink()
            elif draw.random() < 0.5:
                path.write_bytes(bytes(draw.choice((size // 2, size))))

    def lose(self, loss, draw):
        if loss in (Loss.LEDGER, Loss.DISK):
            self.ledger.unlink(missing_ok=True)
        if loss in (Loss.CHECKPOINTS, Loss.DISK):
            shutil.rmtree(self.checkpoints, ignore_errors=True)
        if loss == Loss.EVIDENCE:
            self.damage_evidence(draw)


def unless_full(write):
    def checked_write(spool, name, offset, data):
        process = current_host()
        if not process.disk.has_room(len(data)):
            process.world.counts["refused writes"] += 1
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write(spool, name, offset, data)

    return checked_write
