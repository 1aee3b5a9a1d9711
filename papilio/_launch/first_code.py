"""Keeps the Python files with which a job began, so that its restarted ranks run the same code."""

import collections
import contextlib
import importlib.metadata
import importlib.util
import itertools
import json
import os
import pathlib
import shutil
import struct
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Iterator

from papilio._launch import published_code
from papilio._launch.output import say

_SEARCH_LIMIT = 3.0  # seconds
_MOST_ENTRIES = 5000  # of one folder; a larger one holds data
_LARGEST = 4 << 20  # bytes of a file
_DEPTH_WITHOUT_CODE = 2  # folders in a row, as in src/company/package
_INSTALLED = ("site-packages", "dist-packages", "node_modules", "__pycache__")
_CLOCK_SKEW = 600.0  # seconds by which a file server may be late
_LISTED = 3  # files in a message


def _editable_projects() -> Iterator[str]:
    for distribution in importlib.metadata.distributions():
        with contextlib.suppress(OSError, ValueError, LookupError):
            origin = json.loads(distribution.read_text("direct_url.json") or "{}")
            if origin["dir_info"]["editable"]:
                yield urllib.parse.unquote(urllib.parse.urlparse(origin["url"]).path)


def _entries_of(folder: str) -> list[os.DirEntry]:
    with contextlib.suppress(OSError), os.scandir(folder) as entries:
        return list(itertools.islice(entries, _MOST_ENTRIES))
    return []


def _modules_in(roots: list[str], deadline: float) -> Iterator[str]:
    """The nearest ones come first. Raises TimeoutError."""
    queue = collections.deque((os.path.realpath(root), 0) for root in roots)
    seen = {os.path.realpath(sys.prefix), os.path.realpath(sys.base_prefix)}
    while queue:
        folder, depth = queue.popleft()
        if folder in seen or os.path.basename(folder) in _INSTALLED:
            continue
        if time.monotonic() > deadline:
            raise TimeoutError
        seen.add(folder)
        entries = _entries_of(folder)
        if any(entry.name in ("pyvenv.cfg", "conda-meta") for entry in entries):
            continue
        modules = [entry.path for entry in entries if entry.name.endswith(".py")]
        yield from modules
        depth = 0 if modules else depth + 1
        for entry in entries if depth <= _DEPTH_WITHOUT_CODE else ():
            if entry.name.isidentifier() and entry.is_dir():
                queue.append((os.path.realpath(entry.path), depth))


def _read(path: str) -> bytes | None:
    with contextlib.suppress(OSError):
        if os.path.isfile(path) and os.path.getsize(path) <= _LARGEST:
            return pathlib.Path(path).read_bytes()
    return None


def _modified(path: str) -> float:
    with contextlib.suppress(OSError):
        return os.path.getmtime(path)
    return 0.0


def _was_imported(path: str) -> bool | None:
    """Whether Python has last compiled the file as it is now. None if it has left no trace."""
    with contextlib.suppress(OSError), open(importlib.util.cache_from_source(path), "rb") as cached:
        status = os.stat(path)
        stamp = struct.pack("<II", int(status.st_mtime) % 2**32, status.st_size % 2**32)
        return cached.read(16)[8:] == stamp
    return None


class FirstCode:
    def __init__(self, script: str | None) -> None:
        """``script`` is None if the ranks run a module."""
        self._sources: dict[str, bytes] = {}
        self._script = os.path.realpath(script) if script else None
        self._began = time.time() - _CLOCK_SKEW
        self._is_settled = False
        self._is_complete = True
        self._folder: pathlib.Path | None = None
        self._pinned: list[str] = []
        self._python_path = ""
        roots = [os.path.dirname(os.path.realpath(script))] if script else []
        roots += [os.getcwd(), *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
        roots += _editable_projects()
        modules = _modules_in(roots, time.monotonic() + _SEARCH_LIMIT)
        try:
            for path in itertools.chain([script] if script else [], modules):
                if (content := _read(path)) is not None:
                    self._sources[os.path.realpath(path)] = content
        except TimeoutError:
            self._is_complete = False

    def settle(self, has_begun: bool) -> None:
        """Takes the modules that the script has generated and imported on its way to the first
        step, in place of an earlier run's. Only the first call counts."""
        if self._is_settled:
            return
        self._is_settled = True
        for path, first in self._sources.items():
            is_new = path != self._script and _modified(path) >= self._began
            if is_new and (content := _read(path)) not in (None, first):
                was_imported = _was_imported(path)
                if was_imported or (has_begun and was_imported is None):
                    self._sources[path] = content or b""

    def variables(self) -> dict[str, str]:
        """For a restarted rank. They are empty while no file has changed."""
        self.settle(has_begun=False)
        if not self._is_complete:
            self._is_complete = True
            say(
                "there were too many folders to keep all Python files, so a restarted rank may run "
                "files that you have edited since; start the job from its project's folder"
            )
        changed = [path for path, content in self._sources.items() if _read(path) != content]
        if not changed:
            return {}
        if self._folder is None:
            self._folder = pathlib.Path(tempfile.mkdtemp(prefix="papilio-code-"))
            code = self._folder / "code"
            sources = {path.lstrip(os.sep): content for path, content in self._sources.items()}
            self._python_path = published_code.prepare(code, pathlib.Path(os.sep), sources)
        if changed != self._pinned:
            self._pinned = changed
            names = ", ".join(map(os.path.relpath, changed[:_LISTED]))
            more = f" and {len(changed) - _LISTED} more files" if len(changed) > _LISTED else ""
            say(f"{names}{more} changed since the job began; restarted ranks run the earlier code")
        return {"PYTHONPATH": self._python_path}

    def close(self) -> None:
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)
