"""The files of a checkpoint, and how they are read. The README.md of this package describes them.

All ranks of a sharded replica call ``read()`` together, each for its own shards.
"""

import json
import pathlib
import zlib
from collections.abc import Callable, Collection
from typing import Any

import torch.distributed as dist

from papilio._backend.group.grid import Grid
from papilio._job.checkpoints import checkpoint_positions, old_formats, tensor_files
from papilio._state import dtensors
from papilio._state.snapshot import Received, Snapshot

FORMAT = 8
_FIRST_WITH_RECEIPTS = 7
_MISMATCH = "its contents do not match its checksum"


def of_several_ranks(grid: Grid | None) -> Grid | None:
    """A replica of one rank needs no collectives."""
    return grid if grid is not None and len(grid.replica) > 1 else None


def on_all_shards(grid: Grid | None, action: Callable[[], Any]) -> list:
    """Returns the results of all ranks of the replica, or raises the first error on all of them."""
    if grid is None:
        return [action()]
    try:
        outcome = action(), ""
    except Exception as error:
        outcome = None, f"rank {dist.get_rank()}: {type(error).__name__}: {error}"
    outcomes: list = [None] * len(grid.replica)
    dist.all_gather_object(outcomes, outcome, grid.inside)
    for _, why in outcomes:
        if why:
            raise RuntimeError(why)
    return [result for result, _ in outcomes]


def local_tensors(state: Snapshot | Received, only: Collection[str] | None) -> dict[str, Any]:
    """This rank's memory of those tensors, or of all, by their first paths."""
    return {
        paths[0]: dtensors.local(tensor)
        for tensor, paths in zip(state.tensors, state.paths, strict=True)
        if only is None or paths[0] in only
    }


def subfolder(path: pathlib.Path, position: int) -> pathlib.Path:
    return path / f"position-{position}"


def receipt(path: pathlib.Path, position: int) -> pathlib.Path:
    return path / f"receipt-{position}.json"


def manifest_of(path: pathlib.Path) -> dict[str, Any]:
    manifest = json.loads((path / "papilio.json").read_bytes())
    if manifest["format"] not in range(1, FORMAT + 1):
        raise ValueError(f"it has format {manifest['format']}, which needs a newer Papilio")
    return manifest


class _Reading:
    """One rank's part of ``read()``. No method is a collective."""

    def __init__(self, path: pathlib.Path, own: Snapshot, say: Callable[[str], None]) -> None:
        self.manifest = manifest_of(path)
        self.has_whole = "checksum" in self.manifest or "positions" not in self.manifest
        self.description = (path / "structure.json").read_bytes() if self.has_whole else b""
        self.is_old = self.manifest["format"] < _FIRST_WITH_RECEIPTS
        if not self.is_old and zlib.crc32(self.description) != self.manifest.get("checksum", 0):
            raise ValueError(_MISMATCH)
        self._path = path
        self._fits = False  # a subfolder has this rank's position
        if "positions" in self.manifest:
            difference = self._open_position(own)
            self._fits = not difference
            if difference and not self.has_whole:
                raise ValueError(
                    f"it was saved by position, and {difference}. It resumes with any number of "
                    "replicas, but only with the same parallelism within each replica"
                )
            if difference:
                say(
                    f"the checkpoint has buffers or values for each position, but {difference}; "
                    "this rank gets those of the first position"
                )
        if not self._fits:
            self.received = Received(self.description, own)
        if self.has_whole:
            pairs = zip(self.received.tensors, self.received.paths, strict=True)
            self._load_whole({names[0]: tensor for tensor, names in pairs})

    def _receipt(self, position: int) -> dict[str, Any]:
        text = receipt(self._path, position).read_bytes()
        if zlib.crc32(text) != self.manifest["receipts"][position]:
            raise ValueError(_MISMATCH)
        return json.loads(text)

    def _load_whole(self, named: dict[str, Any]) -> None:
        if self.is_old:
            old_formats.load_tensors(self._path, named)
            return
        positions = range(len(self.manifest["receipts"]))
        index = tensor_files.merge(self._receipt(position)["common"] for position in positions)
        tensor_files.read(self._path, index, named)

    def _open_position(self, own: Snapshot) -> str:
        """Returns how this rank's position differs from the saved one, or an empty string."""
        grid, saved = own.grid, len(self.manifest["positions"])
        width = 1 if grid is None else len(grid.replica)
        if grid is None or saved != width:
            return f"its replicas had {saved} ranks, whereas this job's have {width}"
        self._position = grid.position
        self._folder = subfolder(self._path, grid.position)
        description = (self._folder / "structure.json").read_bytes()
        text = (self._folder / "position.json").read_bytes()
        facts = json.loads(text)
        self._texts = description + text
        self._only = facts["only"]
        saved_paths = {name for *_, names in json.loads(description)["tensors"] for name in names}
        for name, *_ in own.paths:
            if name.startswith("model.") and name not in saved_paths:
                return f"its position {grid.position} has no {name}"
        self.received = Received(description, own)
        described = checkpoint_positions.describe(self.received, grid)
        for name, value in described.items():
            if (theirs := facts["holds"].get(name, value)) != value:
                return f"at position {grid.position}, {name} was ({theirs}) and is now ({value})"
        replicas = self.manifest.get("replicas", [grid.replica])
        ranks = next((one for one in replicas if set(one) == set(grid.replica)), replicas[0])
        former = ranks.index(sorted(ranks)[sorted(grid.replica).index(dist.get_rank())])
        other = json.loads((subfolder(self._path, former) / "position.json").read_bytes())["holds"]
        is_alike = all(other.get(name) == facts["holds"].get(name) for name in described)
        if former != grid.position and is_alike:
            return f"only their order tells its positions apart; list the ranks as in {replicas}"
        return ""

    def load_position(self) -> None:
        if not self._fits:
            return
        named = local_tensors(self.received, self._only)
        checksum = zlib.crc32(self._texts)
        if not self.is_old:
            tensor_files.read(self._folder, self._receipt(self._position)["own"], named)
        elif named:
            old_formats.load_tensors(self._folder, named)
            checksum = old_formats.checksum(self._texts, list(named.values()))
        if checksum != self.manifest["positions"][self._position]:
            raise ValueError(f"the contents of {self._folder.name} do not match their checksum")


def read(path: pathlib.Path, own: Snapshot, say: Callable[[str], None]) -> Received:
    """Reads into the tensors of ``own`` where they fit."""
    readings: list[_Reading] = []
    on_all_shards(of_several_ranks(own.grid), lambda: readings.append(_Reading(path, own, say)))
    (reading,) = readings
    if reading.has_whole and reading.is_old:
        checksum = old_formats.checksum(reading.description, reading.received.tensors)
        if checksum != reading.manifest["checksum"]:
            raise ValueError(_MISMATCH)
    reading.load_position()
    return reading.received
