"""The launcher's folder beside the checkpoints: its lock, its journal, one copy of a checkpoint,
and the incomplete ones that it has set aside. Nothing that the script has written is deleted.

The folder appears only with the first checkpoint, because scripts may insist on an empty one.
"""

import contextlib
import fcntl
import itertools
import os
import pathlib
import re
import secrets
import shutil
import tempfile
import threading
import time
import zlib
from collections.abc import Callable, Collection

from papilio._launch.output import say
from papilio._launch.recovery import files
from papilio._launch.recovery.listing import Content, Files
from papilio._launch.recovery.resume import Refusal

_LINK = ".link"  # in a copy; it has the target of an original that was a symbolic link


class Superseded(Exception):
    """Another first node of this job has taken over the checkpoints."""


def _link_or_copy(source: pathlib.Path, target: pathlib.Path) -> None:
    try:
        os.link(source, target)
    except OSError:
        draft = target.with_name(f"{target.name}.tmp")
        shutil.copy2(source, draft)
        os.replace(draft, target)


def _mirror(
    source: pathlib.Path, target: pathlib.Path, put: Callable[[pathlib.Path, pathlib.Path], object]
) -> None:
    """Adds what the target lacks. A link to a folder may lead to a whole dataset."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if not source.is_dir():
        if source.exists() and not target.exists():
            put(source.resolve(), target)
        return
    target.mkdir(exist_ok=True)
    for child in source.iterdir():
        if not (child.is_symlink() and child.is_dir()):
            _mirror(child, target / child.name, put)
        elif not (target / child.name).exists():
            (target / child.name).symlink_to(child.resolve())


class Disk:
    """Call ``claim()`` before anything that writes. It copies on a thread."""

    def __init__(self, pattern: str, job: str, generation: int = 0) -> None:
        """``job`` is the same for a launcher that replaces this one, and for no other. A spare
        node that does so has a higher ``generation``."""
        self.kept = ""  # the name of the finished copy
        self._pattern = pattern
        self._job = job
        self._generation = generation
        self._has_predecessor = generation > 0
        self._signature: bytes | None = None  # in the lock, as this launcher has found or left it
        self._home = pathlib.Path()
        self._key = ""  # jobs with other patterns may use the same folder
        self._lock: int | None = None
        self._thread: threading.Thread | None = None
        self._warned: set[str] = set()

    def paths(self) -> list[str]:
        return files.find(self._pattern)

    def files_of(self, path: str) -> Files:
        return files.files_of(path)

    def being_written(self, paths: Collection[str], pids: Collection[int]) -> set[str]:
        return files.being_written(paths, pids)

    @property
    def folder(self) -> pathlib.Path:
        return self._home / files.FOLDER

    @property
    def _journal(self) -> pathlib.Path:
        return self.folder / f"journal-{self._key}.json"

    @property
    def _lock_file(self) -> pathlib.Path:
        return self.folder / f"lock-{self._key}"

    def _locate(self) -> None:
        """The folder lies in the last one that the pattern names literally."""
        parts = pathlib.Path(self._pattern).parts
        prefixes = (pathlib.Path(*parts[:count]) for count in range(len(parts)))
        self._home = list(itertools.takewhile(pathlib.Path.is_dir, prefixes))[-1]
        rest = "/".join(parts[len(self._home.parts) :])
        self._key = f"{zlib.crc32(os.fsencode(rest)):08x}"

    def has_journal(self) -> bool:
        self._locate()
        return self._journal.exists()

    def require_ownership(self) -> None:
        """Raises Superseded if a successor has signed the lock since the first call. A frozen
        launcher keeps the lock itself."""
        if self._lock is None:
            self._locate()
        found = b""
        with contextlib.suppress(OSError):
            found = self._lock_file.read_bytes()
        if self._signature is None:
            self._signature = found
        if found != self._signature and self._signer(found) >= self._generation:
            raise Superseded(
                f"another first node of this job has taken over {self._pattern}, so this one stops"
            )

    def _signer(self, signature: bytes) -> int:
        """Returns the generation of its launcher, or -1 if that belongs to another job."""
        found = re.fullmatch(rb"(\d+) \w+ (.*)", signature, re.DOTALL)
        return int(found[1]) if found and found[2] == self._job.encode() else -1

    def claim(self) -> str | None:
        """Returns the journal, if there is one. Raises Refusal if another job has the folder."""
        self._locate()
        try:
            self.folder.mkdir(exist_ok=True)
            self._lock = os.open(self._lock_file, os.O_RDWR | os.O_CREAT, 0o666)
            self._take_lock(self._lock)
        except OSError as error:
            self._warn_of_journal(error)
        with contextlib.suppress(OSError):
            return self._journal.read_text(errors="replace")
        return None

    def _take_lock(self, lock: int) -> None:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if self._signer(os.pread(lock, 4096, 0)) < 0:
                self._lock = None
                os.close(lock)
                raise Refusal(
                    f"another job is writing its checkpoints to {self._pattern}; stop it, or let "
                    "this one save elsewhere"
                ) from None
            self._has_predecessor = True
        except OSError:
            pass  # some network file systems have no locks
        self._signature = f"{self._generation} {secrets.token_hex(8)} {self._job}".encode()
        os.pwrite(lock, self._signature, 0)
        os.ftruncate(lock, len(self._signature))
        os.fsync(lock)  # for the other hosts of a network file system

    def _warn(self, subject: str, text: str) -> None:
        if subject not in self._warned:
            self._warned.add(subject)
            say(text)

    def _warn_of_journal(self, error: OSError) -> None:
        self._warn(
            "journal",
            f"cannot keep a journal in {self.folder} ({error}), so a later launcher must judge the "
            "checkpoints by their files alone; make that folder writable, or free some space",
        )

    def write_journal(self, text: str) -> None:
        """It does not wait for the disk, because its reader compares it with the files."""
        draft = self._journal.with_suffix(".tmp")
        try:
            self.folder.mkdir(exist_ok=True)
            draft.write_text(text)
            os.replace(draft, self._journal)
        except OSError as error:
            self._warn_of_journal(error)

    def new_name(self) -> str:
        return secrets.token_hex(4)

    def _root_of(self, name: str) -> pathlib.Path:
        return self.folder / f"copy-{self._key}-{os.path.basename(name)}"

    def copy_of(self, name: str, path: str) -> str:
        """It ends with the original's name, from which a script may read the step."""
        return str(self._root_of(name).joinpath(*pathlib.Path(path).parts[len(self._home.parts) :]))

    @property
    def is_busy(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def wait(self) -> None:
        if self._thread is not None:
            self._thread.join()

    def keep(self, path: str, listed: Files, name: str, by_links: bool) -> None:
        """Replaces the copy. Hard links protect only against a deletion."""
        if by_links:
            with contextlib.suppress(OSError):
                return self._make(path, listed, name, os.link)
        self._in_background(lambda: self._copy(path, listed, name))

    def _in_background(self, work: Callable[[], None]) -> None:
        self._thread = threading.Thread(target=work, daemon=True)
        self._thread.start()

    def _copy(self, path: str, listed: Files, name: str) -> None:
        try:
            # The script's next save may need room too.
            if shutil.disk_usage(self._home).free < 2 * sum(one.size for one in listed.values()):
                self.discard()
            self._make(path, listed, name, shutil.copy2)
        except OSError as error:
            if files.files_of(path) == listed:
                self._warn(
                    "copy",
                    f"cannot keep a copy of {path} ({error}), so a fault during the next save may "
                    "leave no checkpoint; free some space, or let the script number its saves",
                )

    def _make(self, path: str, listed: Files, name: str, put: Callable[..., object]) -> None:
        draft = f"{name}-draft"
        try:
            _mirror(pathlib.Path(path), pathlib.Path(self.copy_of(draft, path)), put)
            if os.path.islink(path):
                (self._root_of(draft) / _LINK).write_text(os.readlink(path))
            if listed.items() <= files.files_of(path).items():
                shutil.move(self._root_of(draft), self._root_of(name))
                self.discard(but=name)
        finally:
            shutil.rmtree(self._root_of(draft), ignore_errors=True)

    def discard(self, but: str = "") -> None:
        self.kept = but
        copies = set(self.folder.glob(f"copy-{self._key}-*")) - {self._root_of(but)}
        shared = [one for copy in copies for one in copy.rglob("*") if _has_other_link(one)]
        oldest = min((one.stat().st_mtime_ns for one in shared), default=None)
        for copy in copies:
            shutil.rmtree(copy, ignore_errors=True)
        if oldest is not None:
            self._renew_change_times(oldest)

    def _renew_change_times(self, since: int) -> None:
        """The removal of a link sets a file's change time, by which a script may find its newest
        checkpoint. The newer files must therefore get a later one."""
        with contextlib.suppress(OSError):
            found = {path: os.stat(path) for path in self.paths() if os.path.isfile(path)}
            for path, status in sorted(found.items(), key=lambda item: item[1].st_mtime_ns):
                if status.st_mtime_ns > since:
                    time.sleep(0.011)  # the kernel's clock may tick only at 100 Hz
                    os.chmod(path, status.st_mode)

    def set_aside(self, path: str) -> str:
        """Returns the new path. Raises OSError."""
        self.folder.mkdir(exist_ok=True)
        folder = tempfile.mkdtemp(prefix="unused-", dir=self.folder)
        target = os.path.join(folder, os.path.basename(path))
        if os.path.islink(path):  # a relative one would lead nowhere
            os.symlink(os.path.realpath(path), target)
            os.unlink(path)
        else:
            shutil.move(path, target)
        return target

    def restore(self, path: str) -> str | None:
        """Gives that path the copy's files, and leaves a link or a mounted folder in its place.
        Returns where the files that were there have gone. Raises OSError."""
        copy = pathlib.Path(self.copy_of(self.kept, path))
        original = pathlib.Path(path)
        link = self._root_of(self.kept) / _LINK
        if link.exists() and (original.is_symlink() or not original.exists()):
            draft = self.folder / f"link-{self._key}.tmp"
            draft.unlink(missing_ok=True)
            draft.symlink_to(link.read_text())
            os.replace(draft, original)
        original = original.resolve()
        wanted = files.files_of(str(copy))
        aside = None
        for name, file in files.files_of(str(original)).items():
            if file.content is Content.TRUNCATED or wanted.get(name, file) != file:
                aside = aside or pathlib.Path(tempfile.mkdtemp(prefix="unused-", dir=self.folder))
                target = aside / original.name / name
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.move(original / name, target)
        _mirror(copy, original, _link_or_copy)
        return None if aside is None else str(aside / original.name)

    def close(self, removes_journal: bool) -> None:
        if removes_journal:
            with contextlib.suppress(OSError):
                self._journal.unlink(missing_ok=True)
                if not self._has_predecessor:  # which may still wake up
                    self._lock_file.unlink(missing_ok=True)
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None
        with contextlib.suppress(OSError):
            self.folder.rmdir()  # unless it holds more


def _has_other_link(path: pathlib.Path) -> bool:
    return path.is_file() and path.stat().st_nlink > 1
