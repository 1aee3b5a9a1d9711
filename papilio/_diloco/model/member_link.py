"""Connects the processes that divide one model, whether they are in the job or not.

None of them can train without the others, so a process exits when one of the others has died.
Their launcher then restarts them, and they meet again.
"""

import abc
import sys
import time
from collections.abc import Callable
from typing import Any, NoReturn

from papilio._errors import PeerFailed
from papilio._job.replicas.guard import exit_now

_GRACE = 3.0  # seconds in which this process can end by itself, with a better message


def has_script_failed() -> bool:
    """Call it when the interpreter exits."""
    return not isinstance(getattr(sys, "last_value", None), KeyboardInterrupt | None)


class MemberLink(abc.ABC):
    def __init__(self, rank: int, ranks: list[int], limit: float) -> None:
        self.ranks = sorted(ranks)
        self.limit = limit  # seconds that gather() waits
        self.is_finished: Callable[[], bool] = lambda: False  # it may be saving the model
        self._rank = rank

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

    def _exit_without(self, lost: int) -> NoReturn:
        """Call it on another thread, because a collective of NCCL would wait for a dead rank."""
        time.sleep(_GRACE)
        while self.is_finished():
            time.sleep(_GRACE)
        exit_now(self._explain(f"rank {lost} has ended"))
