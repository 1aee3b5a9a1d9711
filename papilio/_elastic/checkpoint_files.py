"""Checkpoints on disk. docs/checkpoints.md describes the format.

A checkpoint is written under a temporary name and renamed when all its bytes are on the disk, so
every folder with a final name is complete. All ranks of a sharded replica call ``write()`` and
``read()`` together, each for its own shards.
"""

import contextlib
import json
import os
import pathlib
import re
import shutil
import uuid
import warnings
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import torch.distributed as dist

from papilio._elastic import dtensors
from papilio._elastic.snapshot import Received, Snapshot, bytes_of

FORMAT = 1
_PARTIAL = ".papilio-partial-"


def numbered(folder: pathlib.Path) -> dict[int, pathlib.Path]:
    """The complete checkpoints in the folder, oldest first."""
    names = ((re.fullmatch(r"(\d+)-step-\d+", path.name), path) for path in folder.iterdir())
    return dict(sorted((int(match[1]), path) for match, path in names if match))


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


def on_all_shards(mesh: Any, action: Callable[[], Any]) -> list:
    """Returns the results of all ranks of the replica, or raises the first error on all of them."""
    if mesh is None:
        return [action()]
    try:
        outcome = action(), ""
    except Exception as error:
        outcome = None, f"rank {dist.get_rank()}: {type(error).__name__}: {error}"
    outcomes: list = [None] * mesh.size(1)
    dist.all_gather_object(outcomes, outcome, mesh.get_group(1))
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


def _flush(path: pathlib.Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _temporary(folder: pathlib.Path) -> pathlib.Path:
    return folder / f"{_PARTIAL}{uuid.uuid4().hex}"


def _remove(path: pathlib.Path) -> None:
    """Renames first, so that a half-deleted folder can never have, or get, a final name."""
    with contextlib.suppress(OSError):
        shutil.rmtree(path.rename(_temporary(path.parent)))


def _begin(folder: pathlib.Path) -> str:
    for abandoned in list(folder.glob(f"{_PARTIAL}*")):
        _remove(abandoned)
    return _temporary(folder).name


def _write_tensors(partial: pathlib.Path, state: Snapshot, first: bool) -> None:
    named = {
        name: tensor
        for tensor, names in zip(state.tensors, state.paths, strict=True)
        for name in names
        if first or dtensors.is_sharded(tensor)
    }
    group = None if state.mesh is None else state.mesh.get_group(1)
    with _dcp() as dcp:
        writer = dcp.FileSystemWriter(partial)
        dcp.save(named, storage_writer=writer, process_group=group, no_dist=group is None)

        def sees_all_files() -> bool:
            if not (partial / ".metadata").exists():
                return False
            entries = dcp.FileSystemReader(partial).read_metadata().storage_data.values()
            return all((partial / name).exists() for name in {e.relative_path for e in entries})

    if group is not None and not all(on_all_shards(state.mesh, sees_all_files)):
        raise OSError("the ranks of a replica must share the checkpoint folder")


def write(path: pathlib.Path, state: Snapshot, facts: dict[str, int], keep: int) -> None:
    folder, description = path.parent, state.description()
    first = state.mesh is None or state.mesh.get_coordinate()[1] == 0
    partial = folder / max(on_all_shards(state.mesh, lambda: _begin(folder) if first else ""))
    manifest = {"format": FORMAT, **facts, "checksum": _checksum(description, state.tensors)}
    try:
        _write_tensors(partial, state, first)
    except BaseException:
        _remove(partial)
        raise
    if not first:
        return
    try:
        (partial / "structure.json").write_bytes(description)
        (partial / "papilio.json").write_text(json.dumps(manifest) + "\n")
        for written in (*partial.iterdir(), partial):
            _flush(written)
        partial.rename(path)
        _flush(folder)
    finally:
        _remove(partial)
    for old in list(numbered(folder).values())[:-keep]:
        _remove(old)


def _load(path: pathlib.Path, own: Snapshot) -> tuple[Received, bytes, int]:
    manifest = json.loads((path / "papilio.json").read_bytes())
    if manifest["format"] != FORMAT:
        raise ValueError(f"it has format {manifest['format']}, which needs a newer Papilio")
    description = (path / "structure.json").read_bytes()
    received = Received(description, own)
    named = {names[0]: t for t, names in zip(received.tensors, received.paths, strict=True)}
    with _dcp() as dcp:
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
    on_all_shards(own.mesh, lambda: loaded.extend(_load(path, own)))
    received, description, expected = loaded
    if _checksum(description, received.tensors) != expected:
        raise ValueError("its contents do not match its checksum")
    return received
