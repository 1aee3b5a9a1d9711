"""Keeps a copy of a checkpoint that the script may overwrite, and sets incomplete ones aside.

Both go into a hidden folder beside the checkpoint. Nothing that the script has written is deleted.
"""

import contextlib
import os
import pathlib
import shutil
import tempfile
import threading

from papilio._launch.output import say
from papilio._launch.recovery.catalog import Files
from papilio._launch.recovery.files import files_of

_FOLDER = ".papilio-recovery"


def copy_of(path: str) -> pathlib.Path:
    original = pathlib.Path(path)
    return original.parent / _FOLDER / original.name


def _remove(path: pathlib.Path) -> None:
    if path.is_dir():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)


def set_aside(path: str) -> pathlib.Path:
    """Returns the new path. Raises OSError."""
    hidden = copy_of(path)
    hidden.parent.mkdir(exist_ok=True)
    target = pathlib.Path(tempfile.mkdtemp(prefix="unused-", dir=hidden.parent), hidden.name)
    os.rename(path, target)
    return target


class Copier:
    """Copies in the background, one checkpoint at a time."""

    def __init__(self) -> None:
        self.original: str | None = None  # of the copy that exists
        self._thread: threading.Thread | None = None
        self._has_warned = False

    @property
    def is_busy(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def start(self, path: str, files: Files) -> None:
        self._thread = threading.Thread(target=self._copy, args=(path, files), daemon=True)
        self._thread.start()

    def wait(self) -> None:
        if self._thread is not None:
            self._thread.join()

    def _copy(self, path: str, files: Files) -> None:
        target = copy_of(path)
        partial = target.with_name(f".partial-{target.name}")
        try:
            target.parent.mkdir(exist_ok=True)
            _remove(partial)
            (shutil.copytree if os.path.isdir(path) else shutil.copy2)(path, partial)
            if files_of(path) == files:
                if self.original != path or partial.is_dir():
                    self.discard()
                    _remove(target)
                os.replace(partial, target)
                self.original = path
        except OSError as error:
            if files_of(path) == files and not self._has_warned:
                self._has_warned = True
                say(
                    f"cannot keep a copy of {path} ({error}), so a fault during the next save may "
                    "leave no checkpoint; free some space, or let the script number its checkpoints"
                )
        finally:
            with contextlib.suppress(OSError):
                _remove(partial)

    def restore(self) -> None:
        """Puts the copy in the place of its original, which must not exist. Raises OSError."""
        assert self.original is not None
        os.rename(copy_of(self.original), self.original)
        self.original = None

    def discard(self) -> None:
        if self.original is not None:
            copy = copy_of(self.original)
            self.original = None
            with contextlib.suppress(OSError):
                _remove(copy)
                copy.parent.rmdir()  # unless it holds more
