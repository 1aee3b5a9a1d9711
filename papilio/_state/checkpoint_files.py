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
from collections.abc import Callable, Iterator
from typing import Any

import torch.distributed as dist

from papilio._group.grid import Grid
from papilio._state import checkpoint_folder, dtensors
from papilio._state.checksum import bytes_of
from papilio._state.snapshot import Received, Snapshot

FORMAT = 3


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


def _write_tensors(partial: pathlib.Path, state: Snapshot, first: bool) -> None:
    named = {
        name: tensor
        for tensor, names in zip(state.tensors, state.paths, strict=True)
        for name in names
        if first or dtensors.is_sharded(tensor)
    }
    group = None if state.grid is None else state.grid.inside
    with _dcp() as dcp:
        writer = _portable_writer(dcp, partial)
        dcp.save(named, storage_writer=writer, process_group=group, no_dist=group is None)

        def sees_all_files() -> bool:
            # On NFS, the other ranks still remember that the metadata did not exist.
            if not first:
                return True
            entries = dcp.FileSystemReader(partial).read_metadata().storage_data.values()
            return all((partial / name).exists() for name in {e.relative_path for e in entries})

    if group is not None and not all(on_all_shards(state.grid, sees_all_files)):
        raise OSError("the ranks of a replica must share the checkpoint folder")


def write(path: pathlib.Path, state: Snapshot, facts: dict[str, Any]) -> None:
    folder, description = path.parent, state.description()
    first = state.grid is None or state.grid.position == 0
    names = on_all_shards(state.grid, lambda: checkpoint_folder.begin(path) if first else "")
    partial = folder / max(names)
    try:
        checksum = _checksum(description, state.tensors)
        _write_tensors(partial, state, first)
        if not first:
            return
        manifest = {"format": FORMAT, **facts, "checksum": checksum}
        (partial / "structure.json").write_bytes(description)
        (partial / "papilio.json").write_text(json.dumps(manifest) + "\n")
        checkpoint_folder.complete(partial, path)
    except BaseException:
        checkpoint_folder.remove(partial)
        raise


def _load(path: pathlib.Path, own: Snapshot) -> tuple[Received, bytes, int]:
    manifest = json.loads((path / "papilio.json").read_bytes())
    if manifest["format"] not in range(1, FORMAT + 1):
        raise ValueError(f"it has format {manifest['format']}, which needs a newer Papilio")
    description = (path / "structure.json").read_bytes()
    received = Received(description, own)
    named = {names[0]: t for t, names in zip(received.tensors, received.paths, strict=True)}
    with _dcp() as dcp, _paths_of_python_313():
        reader = dcp.FileSystemReader(path)
        try:
            reader.read_metadata()  # load() hides the cause
        except Exception as error:
            raise ValueError(
                f"torch cannot read its metadata ({error}), which a newer torch may have written"
            ) from None
        dcp.load(named, storage_reader=reader, no_dist=True)
    return received, description, manifest["checksum"]


def read(path: pathlib.Path, own: Snapshot) -> Received:
    """Reads into the tensors of ``own`` where they fit."""
    loaded: list = []
    on_all_shards(own.grid, lambda: loaded.extend(_load(path, own)))
    received, description, expected = loaded
    if _checksum(description, received.tensors) != expected:
        raise ValueError("its contents do not match its checksum")
    return received
