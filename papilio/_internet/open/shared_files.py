"""The files that the founder of an open job offers."""

import contextlib
import hashlib
import os
import pathlib
import threading
from collections.abc import Iterator, Sequence

from papilio._internet.open import manifest, packages
from papilio._internet.open.channel import PIECE
from papilio._internet.open.manifest import MOST_FILES, File, Manifest
from papilio._job.transfer.progress import Progress
from papilio._membership.invitations import files

_READS = 4  # of a piece whose file is touched each time


class Changed(Exception):
    """A file is no longer the one that the manifest describes."""


def _relative(root: pathlib.Path, given: str) -> str:
    path = os.path.relpath(root / os.path.expanduser(given), root)
    if path == ".":
        raise ValueError(
            "--share must name files or subfolders, because the job writes its ledger and "
            "checkpoints into the current folder"
        )
    if path.split("/")[0] == "..":
        raise ValueError(f"{given} is outside the job's folder {root}; move it there")
    return path


def _walk(root: pathlib.Path, path: str) -> Iterator[str]:
    manifest.check_path(path)
    found = manifest.inside(root, path)
    if found.suffix in (".invite", ".key") or found == files.home():
        raise ValueError(f"{path} may contain a private key; move it out of the shared folder")
    if found.is_dir():
        for name in sorted(os.listdir(found)):
            if not name.startswith(".") and name != "__pycache__":
                yield from _walk(root, f"{path}/{name}")
    elif found.is_file():
        yield path
    else:
        raise ValueError(f"{path} cannot be shared, because it is missing or no regular file")


def _identity(status: os.stat_result) -> tuple[int, ...]:
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino


class SharedFiles:
    def __init__(
        self,
        root: pathlib.Path,
        command: Sequence[str],
        shared: Sequence[str] = (),
        modules: Sequence[str] = (),
    ) -> None:
        """Reads all files. Raises OSError, or ValueError with a message for the owner."""
        self._root, script = root, _relative(root, command[0])
        self._identities: dict[str, tuple[int, ...]] = {}
        for given in (script, *shared):
            for path in _walk(root, _relative(root, given)):
                self._identities[path] = _identity((root / path).stat())
                if len(self._identities) > MOST_FILES:
                    raise ValueError(f"a job shares at most {MOST_FILES} files; use archives")
        needed = packages.needed(root, script, self._identities, modules)
        sizes = {path: one[0] for path, one in sorted(self._identities.items())}
        # The owner may edit the code while the job runs, whereas the data is too large to copy.
        self.sources = {path: (root / path).read_bytes() for path in sizes if path.endswith(".py")}
        listed = []
        with Progress("hashing", sum(sizes.values())) as bar:
            for path, size in sizes.items():
                if (source := self.sources.get(path)) is None:
                    listed.append(File(path, size, manifest.hash_of(root / path, bar.add)))
                else:
                    listed.append(File(path, len(source), hashlib.sha256(source).hexdigest()))
                    bar.add(size)
        self._changed: dict[str, tuple[int, ...]] = {}  # identities with another content
        self._hashing = threading.Lock()
        self.manifest = Manifest([script, *command[1:]], listed, needed)

    def warnings(self) -> Iterator[str]:
        """The script may download its data, and an argument may name an output."""
        if all(one.is_source for one in self.manifest.files):
            yield "volunteers get no data; if the script reads local files, pass them as --share"
        for word in (one.rpartition("=")[2] for one in self.manifest.command[1:]):
            start = f"{os.path.normpath(word)}/"
            is_shared = any(f"{path}/".startswith(start) for path in self._identities)
            if start != "./" and not is_shared and os.path.exists(self._root / word):
                yield f"volunteers will lack {word}; if it is an input, share it by a relative path"

    def _is_intact(self, file: File) -> bool:
        """Hashes the file again if it has been touched or replaced."""
        path = self._root / file.path
        try:
            if _identity(path.stat()) == self._identities[file.path]:
                return True
            with self._hashing:
                identity = _identity(status := path.stat())
                if identity not in (self._identities[file.path], self._changed.get(file.path)):
                    is_equal = status.st_size == file.size and manifest.hash_of(path) == file.sha256
                    (self._identities if is_equal else self._changed)[file.path] = identity
                return identity == self._identities[file.path]
        except OSError:
            return False

    def changed_data(self) -> str | None:
        """The first file, apart from the code, whose content is no longer the published one."""
        data = (file for file in self.manifest.files if not file.is_source)
        return next((file.path for file in data if not self._is_intact(file)), None)

    def pieces(self, file: File, offset: int) -> Iterator[bytes]:
        """Raises Changed."""
        for start in range(offset, file.size, PIECE):
            if file.is_source:
                yield self.sources[file.path][start : start + PIECE]
            else:
                yield self._read(file, start)

    def _read(self, file: File, start: int) -> bytes:
        with contextlib.suppress(OSError):
            for _ in range(_READS):
                with open(self._root / file.path, "rb", buffering=0) as opened:
                    piece = os.pread(opened.fileno(), PIECE, start)
                    if _identity(os.fstat(opened.fileno())) == self._identities[file.path]:
                        return piece
                if not self._is_intact(file):
                    break
        raise Changed(file.path)
