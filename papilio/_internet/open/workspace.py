"""A volunteer's copy of a job's files. A file gets its name only once its hash is right."""

import contextlib
import hashlib
import itertools
import os
import pathlib
import shutil
import tempfile
from collections.abc import Callable

from papilio._internet.open import manifest
from papilio._internet.open.caller import Caller
from papilio._internet.open.manifest import File, Manifest, hash_of, inside
from papilio._job.transfer.progress import Progress, size_of
from papilio._membership.invitations import files

_OWN = ".papilio"  # a manifest cannot name a hidden folder


class Workspace:
    """Methods raise OSError or ValueError, and ``download()`` also Unreachable."""

    def __init__(
        self, root: pathlib.Path, agreed: Manifest, say: Callable[[str], None], only_source: bool
    ) -> None:
        """Hashes the files that are already there."""
        self._root, self._agreed, self._say = root, agreed, say
        self._partials = inside(root, f"{_OWN}/partial")
        self._partials.mkdir(parents=True, exist_ok=True)
        self._remove_outdated()
        listed = {k: one for k, one in enumerate(agreed.files) if one.is_source or not only_source}
        with Progress("checking", sum(one.size for one in listed.values())) as bar:
            self._missing = {k: one for k, one in listed.items() if not self._has(one, bar.add)}
        for unused in set(self._partials.iterdir()) - {*map(self._partial, self._missing.values())}:
            unused.unlink()
        self.received = 0  # bytes

    def _has(self, file: File, on_read: Callable[[int], None] = lambda _: None) -> bool:
        path = inside(self._root, file.path)
        fits = path.is_file() and path.stat().st_size == file.size
        return fits and hash_of(path, on_read) == file.sha256

    def _remove_outdated(self) -> None:
        """A script that lists a folder would otherwise train on outdated files."""
        record = inside(self._root, f"{_OWN}/manifest.json")
        earlier = manifest.parse(record.read_bytes()).files if record.exists() else []
        current = {one.path: one for one in self._agreed.files}
        for file in set(earlier) - set(current.values()):
            path = inside(self._root, file.path)
            if self._has(file):
                path.unlink()
            elif file.path not in current and path.is_file():
                self._set_aside(path)
            with contextlib.suppress(OSError):  # an empty folder may count as a class of images
                os.removedirs(path.parent)
        files.replace(record, self._agreed.encode().decode())

    def _set_aside(self, path: pathlib.Path) -> None:
        folder = tempfile.mkdtemp(prefix="replaced-", dir=self._root / _OWN)
        self._say(f"{path} differs from the job's file, and is now {shutil.move(path, folder)}")

    def _partial(self, file: File) -> pathlib.Path:
        return inside(self._partials, hashlib.sha256(repr(tuple(file)).encode()).hexdigest())

    def download(self, caller: Caller) -> None:
        """Continues where an earlier call or process has stopped."""
        offsets = {}
        for index, file in self._missing.items():
            (partial := self._partial(file)).touch()
            offsets[index] = min(partial.stat().st_size, file.size)
        total, done = sum(one.size for one in self._missing.values()), sum(offsets.values())
        if total - done > (free := shutil.disk_usage(self._root).free):
            raise ValueError(
                f"the job's files need another {size_of(total - done)}, but {self._root} has only "
                f"{size_of(free)} free; make room, or pass --folder"
            )
        if wanted := [(k, at) for k, at in offsets.items() if at < self._missing[k].size]:
            if done:
                self._say(f"resumes the download at {size_of(done)} of {size_of(total)}")
            with Progress("downloading", total, done) as bar:
                self._receive(caller, wanted, bar)
        with Progress("verifying", total) as bar:
            for index in offsets:
                self._install(index, bar, is_resumed=offsets[index] > 0)
        if self._missing:
            self.download(caller)

    def _receive(self, caller: Caller, wanted: list[tuple[int, int]], bar: Progress) -> None:
        for index, pieces in itertools.groupby(caller.download(self._agreed, wanted), _index):
            with self._partial(self._missing[index]).open("ab") as partial:
                for _, piece in pieces:
                    self.received += partial.write(piece)
                    bar.add(len(piece))

    def _install(self, index: int, bar: Progress, is_resumed: bool) -> None:
        file = self._missing[index]
        partial, path = self._partial(file), inside(self._root, file.path)
        if hash_of(partial, bar.add) != file.sha256:
            partial.unlink()
            if is_resumed:  # a power failure may have damaged the earlier part
                return
            raise ValueError(f"{file.path} does not have the manifest's hash; tell the job's owner")
        if path.exists():
            self._set_aside(path)
        path.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(partial, path)
        del self._missing[index]
        if file.is_source:  # Python takes cached code if the size and the second are the same
            shutil.rmtree(path.parent / "__pycache__", ignore_errors=True)


def _index(piece: tuple[int, bytes]) -> int:
    return piece[0]
