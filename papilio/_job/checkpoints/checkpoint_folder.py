"""Adds and removes the checkpoints of a folder, so that no fault leaves one that looks complete.

A checkpoint is written under a temporary name and then renamed. Mounted buckets cannot rename
folders. There it is written in place, and a marker file beside it says that it is incomplete.
"""

import contextlib
import os
import pathlib
import re
import shutil
import uuid

_PARTIAL = ".papilio-partial-"


def number_of(path: pathlib.Path) -> int:
    return int(path.name.partition("-")[0])


def complete_in(folder: pathlib.Path) -> list[pathlib.Path]:
    """The complete checkpoints in the folder, by their numbers."""
    names = {path.name for path in folder.iterdir()}
    found = (n for n in sorted(names) if re.fullmatch(r"\d+-step-\d+", n))
    return sorted((folder / name for name in found if _PARTIAL + name not in names), key=number_of)


def _flush(path: pathlib.Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def flush_contents(folder: pathlib.Path) -> None:
    for path in (*folder.iterdir(), folder):
        _flush(path)


def _temporary(folder: pathlib.Path) -> pathlib.Path:
    return folder / f"{_PARTIAL}{uuid.uuid4().hex}"


def _marker(path: pathlib.Path) -> pathlib.Path:
    return path.with_name(_PARTIAL + path.name)


def _mark(path: pathlib.Path) -> None:
    _marker(path).touch()
    _flush(path.parent)


def _renames_folders(folder: pathlib.Path) -> bool:
    """Raises OSError if the folder does not allow files to be written, renamed and deleted."""
    probe = _temporary(folder)
    probe.mkdir(parents=True)
    try:
        (probe / "new").write_bytes(b"papilio")
        (probe / "new").rename(probe / "file")  # as torch does with its metadata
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


def remove(path: pathlib.Path) -> None:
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
            shutil.rmtree(doomed)
        if _marker(path).exists():
            _marker(path).unlink()


def begin(path: pathlib.Path) -> str:
    """Returns the name of the folder in which to write the checkpoint ``path``."""
    folder = path.parent
    for abandoned in list(folder.glob(f"{_PARTIAL}*")):
        remove(abandoned if abandoned.is_dir() else folder / abandoned.name.removeprefix(_PARTIAL))
    if _renames_folders(folder):
        return _temporary(folder).name
    if path.exists():
        raise FileExistsError(f"{path} exists already")
    _mark(path)
    return path.name


def complete(written: pathlib.Path, path: pathlib.Path) -> None:
    """Makes the files in the folder that ``begin()`` has named the checkpoint ``path``."""
    flush_contents(written)
    if written == path:
        _marker(path).unlink()
    else:
        written.rename(path)
    _flush(path.parent)
