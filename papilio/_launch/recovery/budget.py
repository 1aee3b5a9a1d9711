"""Counts the restarts of a node's ranks. The rules are pure, and all times are in seconds."""

from collections.abc import Iterable
from typing import NamedTuple

FORGIVEN = 3600.0  # of running, after which earlier restarts no longer count
_QUICK = 60.0  # an error that ends a rank sooner will probably repeat
_TERMINATED = 143  # the status of a rank that has handled SIGTERM
_LONGEST_PAUSE = 30.0


class Restart(NamedTuple):
    number: int
    pause: float


class Budget:
    """Each rank may restart ``limit`` times, alone or with all others. Ranks count from 0."""

    def __init__(self, size: int, limit: int) -> None:
        self.limit = limit
        self.everybody = range(size)
        self._used = [0] * size
        self._quick_errors = [0] * size  # in a row

    @property
    def used(self) -> int:
        return max(self._used)

    def reset(self, ranks: Iterable[int], used: int = 0) -> None:
        for rank in ranks:
            self._used[rank] = used

    def take(self, ranks: range, status: int | None, lifetime: float) -> Restart | None:
        """``status`` has ended one of them. Returns None if any of them has no restart left."""
        number = 1 + max(self._used[rank] for rank in ranks)
        if number > self.limit:
            return None
        is_quick_error = (status or 0) > 0 and status != _TERMINATED and lifetime < _QUICK
        errors = 1 + max(self._quick_errors[rank] for rank in ranks) if is_quick_error else 0
        for rank in ranks:
            self._used[rank], self._quick_errors[rank] = number, errors
        pause = min(2.0 ** min(errors - 2, 10), _LONGEST_PAUSE) if errors >= 2 else 0.0
        return Restart(number, pause)
