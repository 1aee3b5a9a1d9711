"""Reads the tensors of checkpoints before format 7, which only torch's metadata describes."""

import contextlib
import pathlib
import sys
import warnings
import zlib
from collections.abc import Iterator
from typing import Any

from papilio._backend.runtime import _progress
from papilio._state import dtensors
from papilio._state.checksum import bytes_of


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


def checksum(description: bytes, tensors: list) -> int:
    """A collective of the replica if a tensor is sharded."""
    crc = zlib.crc32(description)
    for tensor in tensors:
        if tensor.numel():
            crc = zlib.crc32(bytes_of(dtensors.full(tensor).cpu()).numpy(), crc)
            _progress.advance("verifying a checkpoint")
    return crc


def load_tensors(folder: pathlib.Path, named: dict[str, Any]) -> None:
    with _dcp() as dcp, _paths_of_python_313():
        reader = dcp.FileSystemReader(folder)
        try:
            reader.read_metadata()  # load() hides the cause
        except Exception as error:
            raise ValueError(
                f"torch cannot read its metadata ({error}), which a newer torch may have written"
            ) from None

        class Planner(dcp.DefaultLoadPlanner):  # type: ignore[name-defined]
            def commit_tensor(self, *_: Any) -> None:
                _progress.advance("reading a checkpoint")

        dcp.load(named, storage_reader=reader, planner=Planner(), no_dist=True)
