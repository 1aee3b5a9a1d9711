"""Finds data that kills the members that get it. The rules are pure, so all members agree.

Nobody knows how far a lost member has come in its queue, and most losses have other causes, so its
units are dealt again. A member announces each step on units that two lost members have held. If it
is lost too, the data of that step is skipped.
"""

import dataclasses
from collections.abc import Mapping
from typing import NamedTuple

from papilio._diloco.rules.shares import ENDLESS, Shares
from papilio._diloco.rules.spans import Spans, common, merged, without
from papilio._state.records import Record


class Attempt(NamedTuple):
    """The data that a member is about to load and train on."""

    name: str  # of the samples, or of the shard
    units: list[int]
    start: int = 0  # the samples within the shard, if the unit is one
    stop: int = 0


@dataclasses.dataclass
class Suspects(Record):
    numbering: tuple[int, int] = (-1, 1)  # the epoch and the size of the units
    once: Spans = dataclasses.field(default_factory=list)
    twice: Spans = dataclasses.field(default_factory=list)
    attempts: dict[int, list] = dataclasses.field(default_factory=dict)  # by rank
    gaps: dict[int, Spans] = dataclasses.field(default_factory=dict)  # skipped samples, by shard
    withheld_until: int = 0  # the round
    leaving: list[int] = dataclasses.field(default_factory=list)  # as of the latest meeting

    def follow(self, shares: Shares) -> None:
        if self.numbering != (numbering := (shares.epoch, shares.size)):
            self.load_state_dict(Suspects(numbering, leaving=self.leaving).state_dict())

    def needs_announcement(self, unit: int) -> bool:
        return any(start <= unit < stop for start, stop in self.twice)

    def may_prefetch(self, unit: int, own: Spans) -> bool:
        """Only the loss of a member that holds a unit counts against it. After a first loss, the
        others therefore stay within their ``own`` units."""
        is_own = any(start <= unit < stop for start, stop in own)
        return (is_own or not self.once) and not self.needs_announcement(unit)

    def is_searching(self, shares: Shares) -> bool:
        return bool(self.attempts or (self.twice and common(self.twice, shares.remaining())))

    def on_attempts(self, attempts: Mapping[int, Attempt | None]) -> None:
        for rank, attempt in attempts.items():
            self.attempts.pop(rank, None)
            if attempt:
                self.attempts[rank] = list(attempt)

    def on_left(self, rank: int, shares: Shares) -> None:
        """Frees the units of a member that has announced its departure, which no data caused."""
        shares.release(rank)
        self.attempts.pop(rank, None)

    def on_lost(self, rank: int, shares: Shares) -> str | None:
        """Frees that member's units. Returns the name of the data that is skipped."""
        held = merged(shares.held.get(rank, []))
        shares.release(rank)
        self.twice = merged(self.twice + common(self.once, held))
        self.once = common(self.once + held, shares.remaining())
        if rank not in self.attempts:
            return None
        attempt = Attempt(*self.attempts.pop(rank))
        if not (units := common([(unit, unit + 1) for unit in attempt.units], held)):
            return None  # they have counted
        if attempt.stop:
            return self._add_gap(attempt)
        shares.free = without(shares.free, units)
        return attempt.name

    def _add_gap(self, attempt: Attempt) -> str:
        """A stream is also read within a gap. If that kills, nothing behind it can be reached."""
        gaps = self.gaps.get(attempt.units[0], [])
        is_impassable = bool(common(gaps, [(attempt.start, attempt.stop)]))
        stop = ENDLESS if is_impassable else attempt.stop
        self.gaps[attempt.units[0]] = merged([*gaps, (attempt.start, stop)])
        last = "the end" if is_impassable else stop - 1
        return f"the samples {attempt.start} to {last} of {attempt.name}"

    def withhold(self, shares: Shares) -> Spans:
        """Takes the units of lost members from the free ones. The caller must put them back."""
        spans = common(shares.free, self.once)
        shares.free = without(shares.free, spans)
        return spans
