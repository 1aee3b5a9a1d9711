"""Decides when a rank that makes no progress is stuck. Pure: time in, a verdict out."""

import enum

_LONGEST_GAP = 1.0  # seconds between two looks; the process or its machine was suspended beyond it


class Standing(enum.Enum):
    MEMBER = enum.auto()
    AWAITED = enum.auto()  # a member that has not come to the others' collective
    OUTSIDE = enum.auto()


class Verdict(enum.Enum):
    WAIT = enum.auto()
    REPORT = enum.auto()  # once for each standstill
    END = enum.auto()


class Standstill:
    """A standstill alone ends no rank, because it may be waiting for the one that is stuck."""

    def __init__(self) -> None:
        self.on_progress()

    def on_progress(self) -> None:
        self.seconds = 0.0
        self._outside = 0.0  # the part of those seconds since the job went on without this rank
        self._awaited = 0.0  # the part for which the others have waited for it
        self._is_reported = False

    def look(self, elapsed: float, standing: Standing, limit: float, grace: float) -> Verdict:
        """A rank ends after ``limit`` seconds without progress, the last ``grace`` outside.

        The members evict nobody in the first steps of a view, or while most of them are late. A
        rank that they await therefore ends too, but only after any eviction would have come.
        """
        elapsed = min(elapsed, _LONGEST_GAP)
        self.seconds += elapsed
        self._outside = self._outside + elapsed if standing is Standing.OUTSIDE else 0.0
        self._awaited = self._awaited + elapsed if standing is Standing.AWAITED else 0.0
        if self.seconds < limit:
            return Verdict.WAIT
        if not self._is_reported:
            self._is_reported = True
            return Verdict.REPORT
        is_stuck = self._outside >= grace or self._awaited >= 2 * max(limit, grace)
        return Verdict.END if is_stuck else Verdict.WAIT
