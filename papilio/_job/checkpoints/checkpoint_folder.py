"""Adds and removes the checkpoints of a folder, so that no fault leaves one that looks complete.

A checkpoint is written under a temporary name and then renamed. Mounted buckets cannot rename
folders. There it is written in place, and a marker file beside it says that it is incomplete.
Each process that writes has a file in the folder, which keeps others from removing it.
"""

import contextlib
import functools
import os
import pathlib
import re
import shutil
import time
import uuid
import zlib
from collections.abc import Callable, Iterator

from papilio import _proc

_PARTIAL = ".papilio-partial-"
_WRITER = ".writer-"
_QUIET = 1800.0  # seconds without a change, after which a writer on another host counts as gone


def number_of(path: pathlib.Path) -> int:
    return int(path.name.partition("-")[0])


def complete_in(folder: pathlib.Path) -> list[pathlib.Path]:
    """The complete checkpoints in the folder, by their numbers."""
    names = {path.name for path in folder.iterdir()}
    found = (n for n in sorted(names) if re.fullmatch(r"\d+-step-\d+", n))
    return sorted((folder / name for name in found if _PARTIAL + name not in names), key=number_of)


def flush(path: pathlib.Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@functools.cache
def host_id() -> int:
    """It is equal for the processes that share a kernel, and thus its memory."""
    return zlib.crc32((_proc.boot_id() or os.uname().nodename).encode())


def _neighbours() -> str:
    """Begins the file names of those writers whose process ids are valid here."""
    return f"{_WRITER}{host_id():08x}-{_proc.pid_namespace()}-"


def _may_live(writer: str) -> bool:
    if not writer.startswith(_neighbours()):
        return True
    pid = writer.rpartition("-")[2]
    return pid.isdecimal() and _proc.is_alive(int(pid))


def _is_being_written(partial: pathlib.Path) -> bool:
    if not any(_may_live(writer.name) for writer in partial.glob(f"{_WRITER}*")):
        return False
    return any(time.time() - path.stat().st_mtime < _QUIET for path in partial.rglob("*"))


@contextlib.contextmanager
def writing(partial: pathlib.Path, path: pathlib.Path) -> Iterator[None]:
    """Protects the folder that ``begin()`` has named for the checkpoint ``path``."""
    name = f"{_neighbours()}{os.getpid()}"
    (partial / name).touch()
    try:
        yield
    finally:
        for folder in (partial, path):
            with contextlib.suppress(OSError):
                (folder / name).unlink()


def _temporary(folder: pathlib.Path) -> pathlib.Path:
    return folder / f"{_PARTIAL}{uuid.uuid4().hex}"


def _marker(path: pathlib.Path) -> pathlib.Path:
    return path.with_name(_PARTIAL + path.name)


def _mark(path: pathlib.Path) -> None:
    _marker(path).touch()
    flush(path.parent)


def _renames_folders(folder: pathlib.Path) -> bool:
    """Raises OSError if the folder does not allow files to be written, renamed and deleted."""
    probe = _temporary(folder)
    probe.mkdir(parents=True)
    try:
        (probe / "new").write_bytes(b"papilio")
        (probe / "new").rename(probe / "file")  # as each writer does with its receipt
        with contextlib.suppress(OSError):
            probe = probe.rename(_temporary(folder))
            return True
        return False
    finally:
        shutil.rmtree(probe)


def why_unusable(folder: pathlib.Path) -> str:
    """Returns an empty string if the folder can hold checkpoints."""
    try:
        _renames_folders(folder)
    except OSError as error:
        return error.strerror or str(error)
    return ""


def remove(path: pathlib.Path, advance: Callable[[], None]) -> None:
    """Renames or marks first, so that a half-deleted folder can never count as complete."""
    with contextlib.suppress(OSError):
        try:
            doomed = path.rename(_temporary(path.parent))
        except FileNotFoundError:
            doomed = None
        except OSError:
            doomed = path
            _mark(path)
        if doomed is not None:
            for file in [] if doomed.is_symlink() else list(doomed.rglob("*.distcp")):
                file.unlink(missing_ok=True)
                advance()
            shutil.rmtree(doomed, ignore_errors=True)  # another rank may be removing it too
        if _marker(path).exists() and not path.exists():
            _marker(path).unlink()


def remove_if_abandoned(partial: pathlib.Path, advance: Callable[[], None]) -> None:
    with contextlib.suppress(OSError):
        if _is_being_written(partial):
            return
        if partial.name.startswith(_PARTIAL) or _marker(partial).exists():
            remove(partial, advance)


def _remove_abandoned(folder: pathlib.Path, advance: Callable[[], None]) -> None:
    for found in list(folder.glob(f"{_PARTIAL}*")):
        partial = found if found.is_dir() else folder / found.name.removeprefix(_PARTIAL)
        remove_if_abandoned(partial, advance)


def begin(path: pathlib.Path, advance: Callable[[], None]) -> str:
    """Creates the folder in which to write the checkpoint ``path``, and returns its name."""
    _remove_abandoned(path.parent, advance)  # they may have filled the disk
    partial = _temporary(path.parent)
    if not _renames_folders(path.parent):
        if path.exists():
            raise FileExistsError(f"{path} exists already")
        _mark(path)
        partial = path
    partial.mkdir()
    return partial.name


def complete(written: pathlib.Path, path: pathlib.Path, advance: Callable[[], None]) -> None:
    """Makes the flushed files in the folder that ``begin()`` has named the checkpoint ``path``."""
    flush(written)
    advance()
    if written == path:
        _marker(path).unlink()
    else:
        written.rename(path)
    flush(path.parent)
    advance()
