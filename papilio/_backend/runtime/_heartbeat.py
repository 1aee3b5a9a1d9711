"""Shows ``papilio run`` that this process can still run Python, and how far its work has come.

The supervisor's thread cannot end a process that is stopped, or in which another thread keeps the
GIL. The launcher does that. Without a launcher, the functions here do nothing.
"""

import atexit
import contextlib
import ctypes
import faulthandler
import functools
import math
import mmap
import os
import signal

from papilio import _proc
from papilio._backend.runtime import _notes, _progress, _supervisor

DUMP_SIGNAL = signal.SIGRTMIN + 9  # scripts and schedulers use SIGUSR1 and SIGUSR2
FATAL_DUMP_SIGNAL = DUMP_SIGNAL + 1  # a stopped process must not go on to write outdated files


class Record(ctypes.Structure):
    """The memory that one process shares with its launcher. Times are in seconds."""

    _fields_ = (
        # The rank writes these.
        ("pid", ctypes.c_int64),  # of the process that beats, which handles the signals above
        ("beats", ctypes.c_int64),
        ("saved", ctypes.c_int64),  # changes while a save advances
        ("limit", ctypes.c_double),  # on its silence; 0 if the script is unmodified
        ("timeout", ctypes.c_double),  # the longest of its process groups
        ("collectives", ctypes.c_int64),  # changes when it begins or completes one
        ("is_in_collective", ctypes.c_bool),
        # The launcher writes these.
        ("generation", ctypes.c_int64),  # with which this node holds its place
        ("is_awaited", ctypes.c_bool),  # any rank of the job is in a collective that does not end
        ("store", ctypes.c_char * 320),  # "HOST PORT" once the store has moved
    )

    @classmethod
    def of(cls, descriptor: int) -> "Record":
        return cls.from_buffer(mmap.mmap(descriptor, ctypes.sizeof(cls)))


@functools.cache
def record() -> Record | None:
    with contextlib.suppress(OSError, ValueError), open(_notes.record_path(), "r+b") as file:
        return Record.of(file.fileno())
    return None


def start() -> Record | None:
    """Returns None in a process that a rank has started, which must not beat in its place."""
    shared = record()
    if shared is None or shared.pid == os.getpid():
        return shared
    if shared.pid and _proc.exists(shared.pid):
        return None

    def beat() -> None:
        shared.beats += 1
        mark = _progress.latest()
        if "checkpoint" in mark.activity:
            shared.saved = mark.number

    def stop() -> None:
        _supervisor.remove(beat)
        if shared.pid == os.getpid():
            shared.pid = 0

    faulthandler.register(DUMP_SIGNAL, file=2)
    faulthandler.register(FATAL_DUMP_SIGNAL, file=2, chain=True)
    shared.pid = os.getpid()
    _supervisor.add(beat)
    atexit.register(stop)
    return shared


def begin(limit_seconds: float) -> None:
    """The launcher kills this process once it has been silent for so long. The last call counts."""
    if shared := start():
        shared.limit = limit_seconds or math.inf


def end() -> None:
    """Lifts the limit."""
    if (shared := record()) and shared.pid == os.getpid():
        shared.limit = math.inf
