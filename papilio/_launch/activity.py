"""Reads from /proc whether a process works."""

import contextlib
import os
import pathlib

_LEAST_LOAD = 0.03  # of one processor
_LEAST_BYTES = 1 << 16  # per second
_OTHER_THREADS = 0.1  # their weight, because those of the backend also run in a rank that hangs


def _read(path: str) -> str:
    with contextlib.suppress(OSError):
        return pathlib.Path("/proc", path).read_text(errors="replace")
    return ""


def _status(task: str) -> list[str]:
    return _read(f"{task}/stat").rpartition(")")[2].split()


def _seconds(task: str) -> float:
    return sum(map(int, _status(task)[11:15])) / os.sysconf("SC_CLK_TCK")


def is_stopped(pid: int) -> bool:
    return _status(str(pid))[:1] == ["T"]


def is_in_session(pid: int, leader: int) -> bool:
    return _status(str(pid))[3:4] == [str(leader)]


def work_of(pid: int) -> float:
    """It grows by more than 1 per second while the process or its descendants work."""
    main = f"{pid}/task/{pid}"
    seconds = _seconds(main) + _OTHER_THREADS * _seconds(str(pid))
    moved = sum(map(int, _read(f"{pid}/io").split()[1:4:2]))
    children = map(int, _read(f"{main}/children").split())
    return seconds / _LEAST_LOAD + moved / _LEAST_BYTES + sum(map(work_of, children))
