"""Decides whether a rank hangs. The rules are pure, and all times are in seconds.

A rank of attach() or DiLoCo sets a limit on its silence, and finds other hangs by itself. A rank of
an unmodified script gets as long as its collectives would wait for it under torchrun.
"""

import math
from typing import NamedTuple

_DEFAULT_TIMEOUT = 1800.0  # torch's, for a rank that has not created a group
_MARGIN = 15.0  # before the survivors' collective fails
_MISSED_BEATS = 1.0


class Sample(NamedTuple):
    """Of one process. _heartbeat.Record explains the first fields."""

    beats: int | None  # None if it has no heartbeat
    limit: float
    timeout: float
    collectives: int
    is_in_collective: bool
    is_stopped: bool
    has_worked: bool  # it has computed, read or written since the previous sample


class Others(NamedTuple):
    """What the other ranks of the job do."""

    are_silent: bool = False  # all of them
    are_waiting: bool = False  # any of them, in a collective that does not end
    have_failed: bool = False  # any of them
    have_ended: bool = False  # all of them, or rank 0 with status 0


def _shortly_before(timeout: float) -> float:
    return timeout - min(_MARGIN, timeout / 2)


class Watch:
    def __init__(self, rank: int, hang_timeout: float | None, watches_scripts: bool) -> None:
        self.is_waiting = False
        self._rank = rank
        self._hang_timeout = hang_timeout or math.inf
        self._watches_scripts = watches_scripts
        self._last: Sample | None = None
        self._since_beat = 0.0
        self._silent = 0.0  # the part of that time which counts
        self._awaited = 0.0
        self._idle = 0.0
        self._alone = 0.0

    @property
    def is_silent(self) -> bool:
        return self._since_beat >= _MISSED_BEATS or bool(self._last and self._last.is_stopped)

    def look(self, elapsed: float, sample: Sample, others: Others) -> str | None:
        """Returns why the rank must be killed, as the continuation of "rank 2"."""
        last = self._last or sample
        self._last = sample
        # The user may suspend all ranks, and those of a script may all load data with the GIL.
        if others.are_silent and (sample.is_stopped or (self.is_silent and not sample.limit)):
            counted = 0.0
        else:
            counted = elapsed
        is_silent = sample.is_stopped if sample.beats is None else sample.beats == last.beats
        is_stalled = bool(sample.timeout) and sample.collectives == last.collectives
        self.is_waiting = is_stalled and sample.is_in_collective and not is_silent
        # The others cease to wait when their collective times out.
        is_overdue = self._awaited > _shortly_before(sample.timeout)
        is_needed = others.are_waiting or is_overdue
        is_awaited = is_needed and is_stalled and not sample.is_in_collective
        self._since_beat = self._since_beat + elapsed if is_silent else 0.0
        self._silent = self._silent + counted if is_silent else 0.0
        self._awaited = self._awaited + counted if is_awaited else 0.0
        self._idle = 0.0 if sample.has_worked else self._idle + counted
        self._alone = self._alone + counted if others.have_ended else 0.0
        is_forgotten = sample.is_stopped and min(self._alone, self._silent) > _DEFAULT_TIMEOUT
        if is_forgotten and self._watches_scripts:
            return f"{self._silence(sample)}, and the others have ended"
        if sample.limit:
            is_late = self.is_silent and self._silent > sample.limit
            return f"{self._silence(sample)} (busy_timeout)" if is_late else None
        return self._judge_script(sample, others) if self._watches_scripts else None

    def _silence(self, sample: Sample) -> str:
        what = (
            "been stopped" if sample.is_stopped else "been frozen, or in a call that keeps the GIL,"
        )
        return f"has {what} for {self._silent:.0f} s"

    def _judge_script(self, sample: Sample, others: Others) -> str | None:
        limit = _shortly_before(sample.timeout or _DEFAULT_TIMEOUT)
        # The others cannot go on without rank 0, and nobody may be waiting for its final export.
        if self._rank == 0 and not sample.is_stopped:
            limit = (sample.timeout or _DEFAULT_TIMEOUT) if others.have_failed else math.inf
        waiting = f"has kept the other ranks waiting for {self._awaited:.0f} s"
        if self._awaited > limit:
            return f"{waiting} (the timeout of init_process_group)"
        if min(self._awaited, self._idle) > self._hang_timeout:
            return f"{waiting}, without computing or writing (--hang-timeout)"
        if min(self._silent, self._idle) > self._hang_timeout:
            return f"{self._silence(sample)} (--hang-timeout)"
        if self._silent > limit:
            return f"{self._silence(sample)} (the timeout of init_process_group)"
        is_independent = not (sample.timeout or others.have_failed)
        if min(self._alone, self._idle) > min(limit, self._hang_timeout) and not is_independent:
            return f"has done nothing for {self._idle:.0f} s, and the others have ended"
        return None
