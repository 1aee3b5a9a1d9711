"""Decides when a rank that makes no progress is stuck. Pure: time in, a verdict out."""

import enum

_LONGEST_GAP = 1.0  # seconds between two looks; the process or its machine was suspended beyond it


class Verdict(enum.Enum):
    WAIT = enum.auto()
    REPORT = enum.auto()  # once for each standstill
    END = enum.auto()


class Standstill:
    """A member is never ended, because it may only be waiting for the rank that is stuck."""

    def __init__(self) -> None:
        self.on_progress()

    def on_progress(self) -> None:
        self.seconds = 0.0
        self._outside = 0.0  # the part of those seconds since the job went on without this rank
        self._is_reported = False

    def look(self, elapsed: float, is_outside: bool, limit: float, grace: float) -> Verdict:
        """A rank ends after ``limit`` seconds without progress, the last ``grace`` outside."""
        elapsed = min(elapsed, _LONGEST_GAP)
        self.seconds += elapsed
        self._outside = self._outside + elapsed if is_outside else 0.0
        if self.seconds < limit:
            return Verdict.WAIT
        if not self._is_reported:
            self._is_reported = True
            return Verdict.REPORT
        return Verdict.END if is_outside and self._outside >= grace else Verdict.WAIT
