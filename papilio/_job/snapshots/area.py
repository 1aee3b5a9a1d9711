"""One anonymous file of the launcher, which holds one rank's snapshot or none.

It has a label, the tensors, and an index in JSON. The label is erased first and written last, and
its checksum leads to those of the index and of each piece. Only the launcher's own ranks read it.
"""

import json
import os
import struct
import zlib
from typing import Any, NamedTuple

import torch

from papilio._state import memory

DATA = 4096  # the offset of the tensors
_RESERVE = 1 << 20  # bytes, because the per-rank state varies from step to step


class Label(NamedTuple):
    job: int  # a checksum that tells the trainings of one script apart
    owner: int
    number: int
    step: int
    checkpoints: int
    start: int  # of the process that has written it; see Grant
    tries: int = 0
    size: int = 0  # of the tensors
    index_size: int = 0
    index_checksum: int = 0


_FIELDS = struct.Struct(f"<{len(Label._fields)}q")


def _with_checksum(fields: bytes) -> bytes:
    return fields + zlib.crc32(fields).to_bytes(4, "little")


class Area:
    """It keeps no file open, so a process that a rank forks does not keep the memory."""

    def __init__(self, path: str) -> None:
        """Raises OSError, like most methods."""
        self.path = path
        self.label: Label | None = None
        self._mapped = torch.empty(0, dtype=torch.uint8, device="cpu")
        self._gpu: torch.device | None = None  # for which it is pinned
        stored = self._read(0, _FIELDS.size + 4)
        if stored[_FIELDS.size :] and stored == _with_checksum(stored[: _FIELDS.size]):
            self.label = Label(*_FIELDS.unpack_from(stored))

    def _read(self, offset: int, size: int) -> bytes:
        with open(self.path, "rb") as file:
            file.seek(offset)
            return file.read(size)

    def _write(self, offset: int, data: bytes) -> None:
        with open(self.path, "r+b") as file:
            file.seek(offset)
            file.write(data)

    @property
    def number(self) -> int:
        return self.label.number if self.label else 0

    @property
    def allocated(self) -> int:
        return os.stat(self.path).st_size

    def is_mapped(self, size: int, gpu: torch.device | None = None) -> bool:
        return DATA + size <= len(self._mapped) and gpu in (None, self._gpu)

    def tensors(self, size: int, gpu: torch.device | None = None) -> torch.Tensor:
        """The bytes of its tensors. It grows if necessary, and keeps its contents."""
        if not self.is_mapped(size, gpu):
            self._mapped = self._mapped.new_empty(0)  # CUDA pins a page only once
            self._mapped = memory.mapped_file(self.path, DATA + size + _RESERVE, gpu)
            self._gpu = gpu
        return self._mapped[DATA : DATA + size]

    def erase(self) -> None:
        if self.label:
            self.label = None
            self._write(0, bytes(_FIELDS.size + 4))

    def release(self) -> None:
        self.label = None
        self._mapped = self._mapped.new_empty(0)
        os.truncate(self.path, 0)

    def relabel(self, label: Label) -> None:
        self._write(0, _with_checksum(_FIELDS.pack(*label)))
        self.label = label

    def complete(self, label: Label, index: bytes) -> None:
        self._write(DATA + label.size, index)
        self.relabel(label._replace(index_size=len(index), index_checksum=zlib.crc32(index)))

    def index_bytes(self) -> bytes:
        """Raises ValueError if they are corrupted."""
        assert self.label is not None
        index = self._read(DATA + self.label.size, self.label.index_size)
        if zlib.crc32(index) != self.label.index_checksum:
            raise ValueError("its index does not match its checksum")
        return index

    def index(self) -> dict[str, Any]:
        return json.loads(self.index_bytes())
