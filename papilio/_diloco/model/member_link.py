"""Connects the processes that divide one model, whether they are in the job or not.

None of them can train without the others, so a process exits when one of the others has died.
Their launcher then restarts them, and they meet again.
"""

import abc
import sys
import time
from collections.abc import Callable
from typing import Any

from papilio._backend.runtime import _progress
from papilio._errors import PeerFailed

_GRACE = 3.0  # seconds in which this process can end by itself, with a better message


def has_script_failed() -> bool:
    """Call it when the interpreter exits."""
    return not isinstance(getattr(sys, "last_value", None), KeyboardInterrupt | None)


class MemberLink(abc.ABC):
    def __init__(self, rank: int, ranks: list[int], limit: float) -> None:
        self.ranks = sorted(ranks)
        self.limit = limit  # seconds that gather() waits for a rank without progress
        self.is_finished: Callable[[], bool] = lambda: False  # it may be saving the model
        self._rank = rank
        self._mark = _progress.latest()
        self._lost: int | None = None
        self._lost_at = 0.0

    @abc.abstractmethod
    def _find_lost(self) -> int | None:
        """Returns a rank that has failed. The supervisor's thread calls it."""

    @abc.abstractmethod
    def _show_progress(self) -> None:
        """Makes the other ranks wait anew. The supervisor's thread calls it."""

    @abc.abstractmethod
    def _exchange(self, what: str, value: Any, limit: float) -> list:
        """Returns the pair of ``what`` and ``value`` of each rank, or raises PeerFailed."""

    def gather(self, what: str, value: Any, limit: float | None = None) -> list:
        """A collective for small JSON values. ``what`` names the place in the program."""
        rows = self._exchange(what, value, limit or self.limit)
        for rank, (theirs, _) in zip(self.ranks, rows, strict=True):
            if theirs != what:
                raise PeerFailed(self._explain(f"it is at {what}, but rank {rank} is at {theirs}"))
        return [value for _, value in rows]

    def _explain(self, why: str) -> str:
        return (
            f"papilio: rank {self._rank} cannot continue, because {why}. Ranks {self.ranks} share "
            "a sharded model and must restart together, as with `papilio run --restarts K`"
        )

    def _look(self) -> str | None:
        """A check for the supervisor, because a collective of NCCL would wait for a dead rank."""
        if self._lost is not None:
            is_due = time.monotonic() - self._lost_at > _GRACE and not self.is_finished()
            return self._explain(f"rank {self._lost} has ended") if is_due else None
        self._lost = self._find_lost()
        self._lost_at = time.monotonic()
        if self._mark != (mark := _progress.latest()):
            self._mark = mark
            self._show_progress()
        return None
