"""How many calls and how many miners an open job takes. The rules are pure."""

import collections
from collections.abc import Collection

HOLD = 1200.0  # seconds for which an admitted volunteer has a place before its work counts
MOST_NEWCOMERS = 64
NEWCOMERS_PER_SOURCE = 8
_MOST_SOURCES = 1 << 14


class RateLimit:
    """A token bucket for each source. It forgets the least recent sources if there are many."""

    def __init__(self, burst: int, interval: float) -> None:
        self._burst, self._interval = burst, interval
        self._full_at: collections.OrderedDict[str, float] = collections.OrderedDict()

    def take(self, source: str, now: float) -> bool:
        full_at = max(self._full_at.pop(source, now), now)
        allowed = full_at - now <= (self._burst - 1) * self._interval
        self._full_at[source] = full_at + self._interval * allowed
        if len(self._full_at) > _MOST_SOURCES:
            self._full_at.popitem(last=False)
        return allowed


class Pacer:
    """Spreads amounts over time, so that together they keep to a rate."""

    def __init__(self, per_second: float) -> None:
        self._rate, self._free_at = per_second, 0.0

    def delay(self, amount: float, now: float) -> float:
        start = max(self._free_at, now)
        self._free_at = start + amount / self._rate
        return start - now


class Places:
    """Miners are known by their serial numbers.

    A place is free again once its miner is absent or convicted, so nothing has to be revoked.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._working: set[int] = set()
        self._proven: set[int] = set()
        self._holds: dict[int, tuple[float, str]] = {}  # until when, and from which source

    def on_round(
        self, working: Collection[int], proven: Collection[int], barred: Collection[int]
    ) -> None:
        """The work of ``proven`` miners has counted at some time."""
        self._working, self._proven = set(working) - set(barred), set(proven)
        for serial in (*working, *barred):
            self._holds.pop(serial, None)

    def hold(self, serial: int, source: str, now: float) -> None:
        if serial not in self._working:
            self._holds[serial] = (now + HOLD, source)

    def obstacle(self, serial: int | None, source: str, now: float) -> str:
        """Why there is no place for that miner, or for a new one. It is empty if there is one."""
        self._holds = {key: one for key, one in self._holds.items() if one[0] > now}
        if serial in self._working or serial in self._holds:
            return ""
        if len(self._working) + len(self._holds) >= self._most:
            return f"the job is full, with all {self._most} of its places taken; try again later"
        if serial in self._proven:
            return ""
        sources = [one[1] for key, one in self._holds.items() if key not in self._proven]
        if len(sources) >= MOST_NEWCOMERS:
            return f"{len(sources)} newcomers have yet to pass their trials; try again later"
        if sources.count(source) >= NEWCOMERS_PER_SOURCE:
            return "too many newcomers have come from your address; try again later"
        return ""
