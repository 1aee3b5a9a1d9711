"""Looks at the files of a script's checkpoints."""

import contextlib
import fnmatch
import functools
import glob
import json
import os
import pathlib
import pickle
import re
import stat
import zipfile
from collections.abc import Collection, Iterable

from papilio import _proc
from papilio._launch.recovery.listing import Content, File, Files

FOLDER = ".papilio-recovery"  # the launcher's own, beside the checkpoints
# Logs and drafts change without a save.
_IGNORED = re.compile(r"(^|[/_.-])logs?([/.]|$)|tfevents|\.(csv|jsonl|out|tmp)$")
_LARGEST_JSON = 64 << 20  # bytes
_TENSOR_SUFFIXES = (".pt", ".pth", ".tar", ".ckpt", ".bin", ".pkl", ".npz")


def _is_whole_safetensors(path: str, size: int) -> bool:
    with open(path, "rb") as file:
        header_size = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(min(header_size, _LARGEST_JSON)))
    ends = (tensor["data_offsets"][1] for name, tensor in header.items() if name != "__metadata__")
    return size == 8 + header_size + max(ends, default=0)


@functools.lru_cache(maxsize=1 << 16)
def _content(path: str, size: int, modified: int) -> Content:
    """``modified`` only distinguishes the entries of the cache."""
    try:
        if path.endswith(".safetensors"):
            is_whole = _is_whole_safetensors(path, size)
        elif path.endswith(".json") and size <= _LARGEST_JSON:
            # A script may append one record per line.
            text = pathlib.Path(path).read_text().strip()
            is_whole = text.endswith(("}", "]")) and text.count("{") == text.count("}")
            return Content.WHOLE if is_whole else Content.UNKNOWN
        else:
            with open(path, "rb") as file:
                start = file.read(4)
                file.seek(max(size - 1, 0))
                if start[:1] == pickle.PROTO and size >= 4 and file.read(1) == pickle.STOP:
                    return Content.WHOLE
            if start != b"PK\x03\x04":  # torch.save() and numpy.savez() write zip files
                is_cut = size < 4 and path.endswith(_TENSOR_SUFFIXES)
                return Content.TRUNCATED if is_cut else Content.UNKNOWN
            is_whole = zipfile.is_zipfile(path)
    except (OSError, UnicodeError):
        return Content.UNKNOWN
    except (ValueError, LookupError, TypeError, AttributeError):
        is_whole = False
    return Content.WHOLE if is_whole else Content.TRUNCATED


def _describe(path: str) -> File:
    status = os.stat(path)
    if path.endswith(".distcp"):  # torch.distributed.checkpoint writes its metadata last
        folder, name = os.path.split(path)
        own = f"{name.rpartition('_')[0]}.metadata"  # with use_collectives=False
        is_whole = any(os.path.exists(os.path.join(folder, one)) for one in (".metadata", own))
        content = Content.WHOLE if is_whole else Content.TRUNCATED
    elif stat.S_ISREG(status.st_mode):
        content = _content(path, status.st_size, status.st_mtime_ns)
    else:
        content = Content.UNKNOWN
    return File(status.st_size, status.st_mtime_ns, content)


def files_of(path: str) -> Files:
    """It is empty if the checkpoint has vanished."""
    if os.path.isdir(path):
        found = [os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names]
    else:
        found = [path]
    files = {}
    for file in found:
        if not _IGNORED.search(name := file[len(path) :].lstrip("/")):
            with contextlib.suppress(OSError):
                files[name] = _describe(file)
    return files


def _matches_in(folder: str, pattern: str) -> dict[str, bool]:
    """Whether each match is a link. Unlike ``glob``, it makes no system call for each one."""
    if not glob.has_magic(pattern):
        path = os.path.join(folder, pattern)
        return {pattern: os.path.islink(path)} if os.path.lexists(path) else {}
    visible = "" if pattern.startswith(".") else r"(?!\.)"
    fits = re.compile(visible + fnmatch.translate(pattern)).match
    with contextlib.suppress(OSError), os.scandir(folder or ".") as entries:
        return {one.name: one.is_symlink() for one in entries if fits(one.name)}
    return {}


def find(pattern: str) -> list[str]:
    """Brackets may also be a part of a name. A link to another match does not count. Rank 0 waits
    for this function twice in each step after a loss, and there may be thousands of matches."""
    targets: dict[str, str] = {}  # of the links
    plain: dict[str, str] = {}  # the real paths of the others
    for parent, last in map(os.path.split, {pattern, pattern.replace("[", "[[]")}):
        for folder in glob.glob(parent) if parent else [""]:
            prefix, real = os.path.join(folder, ""), os.path.join(os.path.realpath(folder), "")
            found = {} if FOLDER in folder.split("/") else _matches_in(folder, last)
            found.pop(FOLDER, None)
            for name, is_link in found.items():
                if is_link:
                    targets[prefix + name] = os.path.realpath(prefix + name)
                else:
                    plain[prefix + name] = real + name
    reals = set(plain.values())
    return sorted([*plain, *(link for link, target in targets.items() if target not in reals)])


def being_written(paths: Collection[str], pids: Iterable[int]) -> set[str]:
    """The checkpoints of which one of these processes has a file open for writing."""
    open_files = [f"{name}/" for pid in pids for name in _proc.open_files(pid, for_writing=True)]
    prefixes = {path: f"{os.path.realpath(path)}/" for path in paths}
    return {path for path in paths if any(name.startswith(prefixes[path]) for name in open_files)}
