"""Checkpoints on disk. The README.md of this package describes the format.

All ranks of a sharded replica call ``write()`` and ``read()`` together, each for its own shards.
"""

import contextlib
import dataclasses
import json
import pathlib
import sys
import warnings
import zlib
from collections.abc import Callable, Collection, Iterator
from typing import Any

import torch.distributed as dist

from papilio._backend.group.grid import Grid
from papilio._job.checkpoints import checkpoint_folder, checkpoint_positions
from papilio._job.checkpoints.checkpoint_positions import Plan
from papilio._state import dtensors
from papilio._state.checksum import bytes_of
from papilio._state.snapshot import Received, Snapshot

FORMAT = 6
_UNSHARED = "the ranks of a replica must share the checkpoint folder"


@contextlib.contextmanager
def _dcp() -> Iterator[Any]:
    """Imports the slow module late, and turns its BaseException into the first cause."""
    import torch.distributed.checkpoint as dcp

    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "torch.distributed is (disabled|unavailable)")
            yield dcp
    except dcp.CheckpointException as error:
        cause = next(iter(error.failures.values()))[0]
        while not isinstance(cause, OSError) and cause.__context__ is not None:
            cause = cause.__context__
        raise cause from None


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


def _checksum(description: bytes, tensors: list) -> int:
    """A standard CRC-32, because the checksum of messages may change between versions."""
    crc = zlib.crc32(description)
    for tensor in tensors:
        if tensor.numel():
            crc = zlib.crc32(bytes_of(dtensors.full(tensor).cpu()).numpy(), crc)
    return crc


def _portable_writer(dcp: Any, path: pathlib.Path) -> Any:
    class Writer(dcp.FileSystemWriter):
        def storage_meta(self) -> Any:
            """torch would pickle a Path, whose module differs between versions of Python."""
            return dataclasses.replace(super().storage_meta(), checkpoint_id=str(path))

    return Writer(path)


@contextlib.contextmanager
def _paths_of_python_313() -> Iterator[None]:
    """The metadata of older checkpoints may name ``pathlib._local``, which 3.12 lacks."""
    if sys.version_info >= (3, 13):
        yield
        return
    sys.modules["pathlib._local"] = pathlib
    try:
        yield
    finally:
        sys.modules.pop("pathlib._local", None)


def _write_tensors(partial: pathlib.Path, state: Snapshot, grid: Grid | None) -> None:
    first = grid is None or grid.position == 0
    named = {
        name: tensor
        for tensor, names in zip(state.tensors, state.paths, strict=True)
        for name in names
        if first or dtensors.is_sharded(tensor)
    }
    group = None if grid is None else grid.inside
    with _dcp() as dcp:
        writer = _portable_writer(dcp, partial)
        dcp.save(named, storage_writer=writer, process_group=group, no_dist=group is None)

        def sees_all_files() -> bool:
            # On NFS, the other ranks still remember that the metadata did not exist.
            if not first:
                return True
            entries = dcp.FileSystemReader(partial).read_metadata().storage_data.values()
            return all((partial / name).exists() for name in {e.relative_path for e in entries})

    if group is not None and not all(on_all_shards(grid, sees_all_files)):
        raise OSError(_UNSHARED)


def _local_tensors(state: Snapshot | Received, only: Collection[str] | None) -> dict[str, Any]:
    """This rank's memory of those tensors, or of all, by their first paths."""
    return {
        paths[0]: dtensors.local(tensor)
        for tensor, paths in zip(state.tensors, state.paths, strict=True)
        if only is None or paths[0] in only
    }


def _subfolder(path: pathlib.Path, position: int) -> pathlib.Path:
    return path / f"position-{position}"


def _write_position(partial: pathlib.Path, state: Snapshot, grid: Grid, plan: Plan) -> int:
    """Returns the checksum of the subfolder."""
    folder = _subfolder(partial, grid.position)
    only = sorted(plan.different) if plan.whole else None
    named = _local_tensors(state, only)
    description = state.description()
    facts = json.dumps({"only": only, "holds": checkpoint_positions.describe(state, grid)}).encode()
    folder.mkdir(parents=True, exist_ok=True)
    if named:
        with _dcp() as dcp:
            dcp.save(named, storage_writer=_portable_writer(dcp, folder), no_dist=True)
    (folder / "structure.json").write_bytes(description)
    (folder / "position.json").write_bytes(facts)
    checkpoint_folder.flush_contents(folder)
    return _checksum(description + facts, list(named.values()))


def _write_positions(partial: pathlib.Path, state: Snapshot, grid: Grid, plan: Plan) -> list[int]:
    """Returns the checksums, by position."""
    pairs = on_all_shards(
        grid, lambda: (grid.position, _write_position(partial, state, grid, plan))
    )

    def sees_all_files() -> bool:
        files = (_subfolder(partial, position) / "position.json" for position, _ in pairs)
        return grid.position > 0 or all(file.exists() for file in files)

    if not all(on_all_shards(grid, sees_all_files)):
        raise OSError(_UNSHARED)
    return [checksum for _, checksum in sorted(pairs)]


def write(path: pathlib.Path, state: Snapshot, facts: dict[str, Any], plan: Plan) -> None:
    grid = of_several_ranks(state.grid)
    first = grid is None or grid.position == 0
    names = on_all_shards(grid, lambda: checkpoint_folder.begin(path) if first else "")
    partial = path.parent / max(names)
    manifest = {"format": FORMAT, **facts}
    try:
        if plan.whole:
            description = state.description()
            manifest["checksum"] = _checksum(description, state.tensors)
            _write_tensors(partial, state, grid)
        if grid is not None:
            manifest["replicas"] = grid.layout.replicas
            if plan.by_position:
                manifest["positions"] = _write_positions(partial, state, grid, plan)
        if not first:
            return
        if plan.whole:
            (partial / "structure.json").write_bytes(description)
        (partial / "papilio.json").write_text(json.dumps(manifest) + "\n")
        checkpoint_folder.complete(partial, path)
    except BaseException:
        checkpoint_folder.remove(partial)
        raise


def manifest_of(path: pathlib.Path) -> dict[str, Any]:
    manifest = json.loads((path / "papilio.json").read_bytes())
    if manifest["format"] not in range(1, FORMAT + 1):
        raise ValueError(f"it has format {manifest['format']}, which needs a newer Papilio")
    return manifest


def _load_tensors(folder: pathlib.Path, named: dict[str, Any]) -> None:
    with _dcp() as dcp, _paths_of_python_313():
        reader = dcp.FileSystemReader(folder)
        try:
            reader.read_metadata()  # load() hides the cause
        except Exception as error:
            raise ValueError(
                f"torch cannot read its metadata ({error}), which a newer torch may have written"
            ) from None
        dcp.load(named, storage_reader=reader, no_dist=True)


class _Reading:
    """One rank's part of ``read()``. No method is a collective."""

    def __init__(self, path: pathlib.Path, own: Snapshot, say: Callable[[str], None]) -> None:
        self.manifest = manifest_of(path)
        self.has_whole = "checksum" in self.manifest or "positions" not in self.manifest
        self.description = (path / "structure.json").read_bytes() if self.has_whole else b""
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
            _load_tensors(path, {names[0]: tensor for tensor, names in pairs})

    def _open_position(self, own: Snapshot) -> str:
        """Returns how this rank's position differs from the saved one, or an empty string."""
        grid, saved = own.grid, len(self.manifest["positions"])
        width = 1 if grid is None else len(grid.replica)
        if grid is None or saved != width:
            return f"its replicas had {saved} ranks, whereas this job's have {width}"
        self._position = grid.position
        self._folder = _subfolder(self._path, grid.position)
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
        for name, value in checkpoint_positions.describe(self.received, grid).items():
            if (theirs := facts["holds"].get(name, value)) != value:
                return f"at position {grid.position}, {name} was ({theirs}) and is now ({value})"
        return ""

    def load_position(self) -> None:
        if not self._fits:
            return
        if named := _local_tensors(self.received, self._only):
            _load_tensors(self._folder, named)
        expected = self.manifest["positions"][self._position]
        if _checksum(self._texts, list(named.values())) != expected:
            raise ValueError(f"the contents of {self._folder.name} do not match their checksum")


def read(path: pathlib.Path, own: Snapshot, say: Callable[[str], None]) -> Received:
    """Reads into the tensors of ``own`` where they fit."""
    readings: list[_Reading] = []
    on_all_shards(of_several_ranks(own.grid), lambda: readings.append(_Reading(path, own, say)))
    (reading,) = readings
    if reading.has_whole:
        checksum = _checksum(reading.description, reading.received.tensors)
        if checksum != reading.manifest["checksum"]:
            raise ValueError("its contents do not match its checksum")
    reading.load_position()
    return reading.received
