"""The private, versioned files below PAPILIO_HOME."""

import contextlib
import fcntl
import json
import os
import pathlib
import tempfile
import zlib
from collections.abc import Iterator
from typing import Any

from papilio import _environment

FORMAT = 1
OWNERS_FORMAT = 4  # format 2 has added roles, 3 invitations without slots, and 4 volunteers' keys


def home() -> pathlib.Path:
    state = _environment.path("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return pathlib.Path(_environment.path("PAPILIO_HOME") or f"{state}/papilio").absolute()


def open_private(path: pathlib.Path) -> int:
    """Returns a descriptor for reading and writing. Creates the file and its folder if needed."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    return os.open(path, os.O_RDWR | os.O_CREAT, 0o600)


@contextlib.contextmanager
def locked(folder: pathlib.Path) -> Iterator[None]:
    """Serializes changes to the folder's files among threads and processes."""
    with open(open_private(folder / "lock")) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # a forked child may share the descriptor


def replace(path: pathlib.Path, text: str, mode: int = 0o600) -> None:
    """Writes atomically."""
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=".partial-")
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            with contextlib.suppress(OSError):  # some file systems have no permissions
                os.fchmod(descriptor, mode)
            file.write(text)
            file.flush()
            os.fsync(file)
        os.replace(temporary, path)
    finally:
        pathlib.Path(temporary).unlink(missing_ok=True)


def _checksum(content: Any) -> int:
    return zlib.crc32(json.dumps(content, sort_keys=True).encode())


def write(path: pathlib.Path, content: Any, version: int = FORMAT) -> None:
    stored = {"format": version, "checksum": _checksum(content), "content": content}
    replace(path, json.dumps(stored, indent=1) + "\n")


def read(path: pathlib.Path) -> Any:
    """Returns None if there is no such file. Raises ValueError if it cannot be used."""
    try:
        stored = json.loads(path.read_bytes())
    except FileNotFoundError:
        return None
    except ValueError:
        stored = None
    if path.suffix == ".key" and is_shared(path):
        raise ValueError(f"other users have access to the key in {path}; run `chmod 600 {path}`")
    match stored:
        case {"format": int(version)} if version > OWNERS_FORMAT:
            raise ValueError(f"{path} has format {version}, which needs a newer Papilio")
        case {"checksum": checksum, "content": content} if checksum == _checksum(content):
            return content
    raise ValueError(f"{path} is corrupted or was edited; restore it from a backup, or remove it")


def is_shared(path: str | pathlib.Path) -> bool:
    return os.path.isfile(path) and bool(os.stat(path).st_mode & 0o077)
