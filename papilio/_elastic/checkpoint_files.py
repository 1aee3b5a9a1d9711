"""Checkpoints on disk. docs/checkpoints.md describes the format.

A checkpoint is written under a temporary name and renamed when all its bytes are on the disk, so
every folder with a final name is complete.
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
from collections.abc import Iterator
from typing import Any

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


def _checksum(description: bytes, tensors: list) -> int:
    """A standard CRC-32, because the checksum of messages may change between versions."""
    crc = zlib.crc32(description)
    for tensor in tensors:
        if tensor.numel():
            crc = zlib.crc32(bytes_of(tensor.cpu()).numpy(), crc)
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


def write(path: pathlib.Path, state: Snapshot, facts: dict[str, int], keep: int) -> None:
    folder = path.parent
    for abandoned in list(folder.glob(f"{_PARTIAL}*")):
        _remove(abandoned)
    partial, description = _temporary(folder), state.description()
    manifest = {"format": FORMAT, **facts, "checksum": _checksum(description, state.tensors)}
    named = {name: t for t, names in zip(state.tensors, state.paths, strict=True) for name in names}
    try:
        with _dcp() as dcp:
            dcp.save(named, storage_writer=dcp.FileSystemWriter(partial), no_dist=True)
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


def read(path: pathlib.Path, own: Snapshot) -> Received:
    """Reads into the tensors of ``own`` where they fit."""
    manifest = json.loads((path / "papilio.json").read_bytes())
    if manifest["format"] != FORMAT:
        raise ValueError(f"it has format {manifest['format']}, which needs a newer Papilio")
    description = (path / "structure.json").read_bytes()
    received = Received(description, own)
    named = {names[0]: t for t, names in zip(received.tensors, received.paths, strict=True)}
    with _dcp() as dcp:
        dcp.load(named, storage_reader=dcp.FileSystemReader(path), no_dist=True)
    if _checksum(description, received.tensors) != manifest["checksum"]:
        raise ValueError("its contents do not match its checksum")
    return received
