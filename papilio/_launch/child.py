"""One process of a rank: its signals, its heartbeat and its end."""

import contextlib
import math
import os
import signal
import subprocess

from papilio import _proc
from papilio._backend.runtime._heartbeat import DUMP_SIGNAL, FATAL_DUMP_SIGNAL, Record
from papilio._backend.runtime._notes import Note
from papilio._launch import activity, clock
from papilio._launch.hang_rules import Others, Sample, Watch
from papilio._launch.output import Pipe, say

_LOOK = 0.5  # seconds between two samples
DUMP_TIME = 0.5  # seconds
_LONGEST_DUMP = 3.0  # seconds
_UNKILLABLE = 120.0  # seconds after SIGKILL, in which the kernel has freed even a large memory


class Child:
    def __init__(
        self, rank: int, process: subprocess.Popen, record: Record, restarts: int, watch: Watch
    ) -> None:
        self.rank = rank
        self.process = process
        self.record = record
        self.restarts = restarts
        self.watch = watch
        self.pipes: list[Pipe] = []
        self.error_file: str | None = None  # if the console does not show its stderr
        self.notes: set[Note] = set()
        self.started = clock.now()
        self.ended: float | None = None
        self.saved_at = -math.inf  # when a save last advanced
        self._saved = 0
        self._meter = activity.Meter(process.pid)
        self._sampled_at = self.started
        self._kill_at = math.inf
        self._is_hung = False

    @property
    def _beating_pid(self) -> int | None:
        """The script may be a wrapper that trains in a process of its own."""
        pid = self.record.pid
        return pid if _proc.is_in_session(pid, self.process.pid) else None

    def signal(self, number: int) -> None:
        """To the rank and to the processes it started (they share its process group)."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, number)

    @property
    def handles_sigterm(self) -> bool:
        return _proc.handles(self.process.pid, signal.SIGTERM)

    def ask_to_end(self, number: int) -> None:
        """A rank that finishes its step after SIGTERM still needs the workers of its loader."""
        if number == signal.SIGTERM and self.handles_sigterm:
            for pid in {self.process.pid, self._beating_pid or self.process.pid}:
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)
        else:
            self.signal(number)
        self.signal(signal.SIGCONT)

    def kill(self) -> None:
        self._kill_at = min(self._kill_at, clock.now())
        self.signal(signal.SIGKILL)

    def dump_stacks(self, number: int = DUMP_SIGNAL) -> bool:
        """Returns whether the process will write them to its stderr."""
        pid = self._beating_pid
        if pid is None or self._is_hung or not _proc.handles(pid, number):
            return False
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)
            os.kill(pid, signal.SIGCONT)
        return True

    def poll(self) -> int | None:
        """Returns the exit status, which is negative for a signal."""
        if self.process.poll() is None and clock.now() >= self._kill_at:
            self.signal(signal.SIGKILL)
            if clock.now() > self._kill_at + _UNKILLABLE:
                say(
                    f"rank {self.rank} (pid {self.process.pid}) cannot be killed, and is left "
                    "behind; check the GPU driver and the file systems of this host"
                )
                self.process.returncode = -signal.SIGKILL
        if self._is_hung and self.process.returncode:  # whichever signal has ended it
            self.process.returncode = -signal.SIGKILL
        return self.process.returncode

    def look(self, others: Others) -> None:
        """Kills the process if it hangs."""
        now = clock.now()
        elapsed = now - self._sampled_at
        if elapsed < _LOOK or self._kill_at < math.inf:
            return
        self._sampled_at = now
        self.record.is_awaited = others.are_waiting
        if self.record.saved != self._saved:
            self._saved = self.record.saved
            self.saved_at = now
        if why := self.watch.look(elapsed, self._sample(elapsed, others), others):
            dumps = self.dump_stacks(FATAL_DUMP_SIGNAL)
            stacks = "; the stacks of its threads follow" if dumps else ""
            say(f"rank {self.rank} {why}, so it is killed{stacks}")
            self._is_hung = True
            self._kill_at = now + (_LONGEST_DUMP if dumps else 0.0)

    def _sample(self, elapsed: float, others: Others) -> Sample:
        record = self.record
        pid = self._beating_pid
        has_worked = True
        if others.are_waiting or self.watch.is_silent or others.have_ended:
            has_worked = self._meter.has_worked(elapsed)
        return Sample(
            record.beats if pid else None,
            record.limit,
            record.timeout,
            record.collectives,
            record.is_in_collective,
            _proc.state(pid or self.process.pid) == "T",
            has_worked,
        )
