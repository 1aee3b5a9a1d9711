"""One rank's part of a checkpoint that is being written.

Each rank of the replica writes its shards and then a receipt. The rank that finds all receipts
completes the checkpoint, so the ranks need no collective and never wait for each other.
"""

import functools
import importlib
import json
import os
import pathlib
import zlib
from collections.abc import Callable
from typing import Any

from papilio._backend.runtime import _progress
from papilio._job.checkpoints import checkpoint_files as files
from papilio._job.checkpoints import checkpoint_folder, checkpoint_positions, tensor_files
from papilio._job.checkpoints.checkpoint_positions import Plan
from papilio._job.checkpoints.tensor_files import Shard, shard_of
from papilio._state import dtensors
from papilio._state.snapshot import Snapshot

_UNSHARED = "the ranks of a replica must share the checkpoint folder"


def _store(path: pathlib.Path, data: bytes, advance: Callable[[], None]) -> None:
    with open(path, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    advance()


class Draft:
    def __init__(
        self, path: pathlib.Path, state: Snapshot, facts: dict[str, Any], plan: Plan
    ) -> None:
        """A collective of the replica. The methods are none, and any thread may call them."""
        # An import in the background could deadlock a loader's worker that is forked meanwhile.
        importlib.import_module("torch.distributed.checkpoint")
        grid = files.of_several_ranks(state.grid)
        self._path = path
        self._plan = plan
        self._position = 0 if grid is None else grid.position
        self._width = 1 if grid is None else len(grid.replica)
        is_first = self._position == 0
        advance = functools.partial(_progress.advance, "removing a partial checkpoint")
        names = files.on_all_shards(
            grid, lambda: checkpoint_folder.begin(path, advance) if is_first else ""
        )
        self._partial = path.parent / max(names)
        self._manifest = {"format": files.FORMAT, **facts}
        self._description = state.description()
        self._common = [
            shard_of(tensor, paths)
            for tensor, paths in zip(state.tensors, state.paths, strict=True)
            if plan.whole and paths[0] not in plan.copies
            if is_first or dtensors.is_sharded(tensor)
        ]
        self._own: list[Shard] = []  # for the position's subfolder
        if grid is not None:
            self._manifest["replicas"] = grid.layout.replicas
        if grid is not None and plan.by_position:
            only = sorted(plan.different) if plan.whole else None
            tensors = files.local_tensors(state, only)
            self._own = [shard_of(tensor, [name]) for name, tensor in tensors.items()]
            holds = checkpoint_positions.describe(state, grid)
            self._holdings = json.dumps({"only": only, "holds": holds}).encode()

    @property
    def shards(self) -> list[Shard]:
        """Their values are the live tensors, unless the caller replaces them with copies."""
        return self._common + self._own

    def write(self, advance: Callable[[], None]) -> bool:
        """Returns whether this rank has completed the checkpoint."""
        if not self._partial.is_dir():
            raise OSError(_UNSHARED)
        with checkpoint_folder.writing(self._partial, self._path):
            self._write_part(advance)
            if is_last := self._claim():
                self.complete(advance)
            return is_last

    def _write_part(self, advance: Callable[[], None]) -> None:
        receipt: dict[str, Any] = {
            "common": tensor_files.write(self._partial, self._position, self._common, advance)
        }
        if self._position == 0:
            receipt["manifest"] = self._manifest
            if self._plan.whole:
                self._manifest["checksum"] = zlib.crc32(self._description)
                _store(self._partial / "structure.json", self._description, advance)
        if self._plan.by_position:
            folder = files.subfolder(self._partial, self._position)
            folder.mkdir()
            receipt["own"] = tensor_files.write(folder, 0, self._own, advance)
            receipt["checksum"] = zlib.crc32(self._description + self._holdings)
            if self._own:
                _store(folder / ".metadata", tensor_files.torch_metadata(receipt["own"]), advance)
            _store(folder / "structure.json", self._description, advance)
            _store(folder / "position.json", self._holdings, advance)
            checkpoint_folder.flush(folder)
            advance()
        self._common = self._own = []  # DiLoCo may have gathered them only for this save
        path = files.receipt(self._partial, self._position)
        _store(path.with_suffix(".tmp"), json.dumps(receipt).encode(), advance)
        path.with_suffix(".tmp").rename(path)

    def _receipts(self) -> list[pathlib.Path]:
        return [files.receipt(self._partial, position) for position in range(self._width)]

    def _claim(self) -> bool:
        """It lists the folder, because NFS remembers that a name was looked up in vain."""
        try:
            if not set(self._receipts()) <= set(self._partial.iterdir()):
                return False
            (self._partial / "papilio.json").touch(exist_ok=False)
        except (FileNotFoundError, FileExistsError):  # another rank was faster
            return False
        return True

    def complete(self, advance: Callable[[], None]) -> None:
        """One rank calls it, when all have written their parts."""
        texts = [path.read_bytes() for path in self._receipts()]
        receipts = [json.loads(text) for text in texts]
        manifest = receipts[0]["manifest"] | {"receipts": [zlib.crc32(text) for text in texts]}
        if self._plan.by_position:
            manifest["positions"] = [receipt["checksum"] for receipt in receipts]
        if self._plan.whole:
            index = tensor_files.merge(receipt["common"] for receipt in receipts)
            _store(self._partial / ".metadata", tensor_files.torch_metadata(index), advance)
        _store(self._partial / "papilio.json", f"{json.dumps(manifest)}\n".encode(), advance)
        checkpoint_folder.complete(self._partial, self._path, advance)

    def discard(self, advance: Callable[[], None]) -> None:
        """Removes the files, unless they are complete or another rank still writes."""
        checkpoint_folder.remove_if_abandoned(self._partial, advance)
