"""Keeps batches of a stream that may be needed again, in memory or else in temporary files."""

import os
import tempfile
from collections.abc import Callable
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from papilio._job.data.data import copy_of

_MEMORY = 512 << 20  # bytes
_OTHER_LEAF = 256  # bytes that are assumed for a value other than a tensor or an array


class Stash:
    def __init__(self) -> None:
        self._batches: dict[int, tuple[Any, int]] = {}  # with their sizes
        self._files: dict[int, str] = {}
        self._size = 0
        self._folder: tempfile.TemporaryDirectory | None = None

    def __contains__(self, item: int) -> bool:
        return item in self._batches or item in self._files

    def put(self, item: int, batch: Any) -> None:
        batch = copy_of(batch)
        size = sum(getattr(leaf, "nbytes", _OTHER_LEAF) for leaf in tree_leaves(batch))
        if self._size + size <= _MEMORY:
            self._batches[item], self._size = (batch, size), self._size + size
            return
        self._folder = self._folder or tempfile.TemporaryDirectory(prefix="papilio-batches-")
        self._files[item] = os.path.join(self._folder.name, str(item))
        torch.save(batch, self._files[item])

    def get(self, item: int) -> Any:
        if item in self._files:  # this process has written it, to a folder of mode 700
            return torch.load(self._files[item], weights_only=False)
        return copy_of(self._batches[item][0])

    def keep(self, wanted: Callable[[int], bool]) -> None:
        for item in [item for item in self._batches if not wanted(item)]:
            self._size -= self._batches.pop(item)[1]
        for item in [item for item in self._files if not wanted(item)]:
            os.unlink(self._files.pop(item))
