"""Which member trains on which part of the epoch. The rules are pure, so all members agree.

The epoch is cut into units, each with the data of one optimizer step. A member holds a queue of
units, and uses them from the front without asking. A unit stays in the queue until the progress
made on it is in the outer weights, so the units of a lost member are dealt again.
In a stream that is dealt by shard, a unit is a shard.
"""

import dataclasses
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from papilio._state.records import Record

ENDLESS = 1 << 50  # the end of an epoch whose length is not known yet
Spans = list[tuple[int, int]]  # of units, each from its start to its stop


class Claim(NamedTuple):
    """What a member says about its queue."""

    used: int
    kept: int  # it uses no more units than these until the deal is over
    wants: bool  # more units


def _length(spans: Spans) -> int:
    return sum(stop - start for start, stop in spans)


def _split(spans: Spans, count: int) -> tuple[Spans, Spans]:
    front, back = [], []
    for start, stop in spans:
        middle = min(stop, start + max(count, 0))
        count -= middle - start
        front += [(start, middle)] if start < middle else []
        back += [(middle, stop)] if middle < stop else []
    return front, back


def _merged(spans: Spans) -> Spans:
    merged: Spans = []
    for start, stop in sorted(spans):
        if merged and start <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(stop, merged[-1][1]))
        else:
            merged.append((start, stop))
    return merged


@dataclasses.dataclass
class Shares(Record):
    epoch: int = -1
    size: int = 1  # items per unit
    free: Spans = dataclasses.field(default_factory=list)
    held: dict[int, Spans] = dataclasses.field(default_factory=dict)
    outpaced: list[int] = dataclasses.field(default_factory=list)  # they take no further shard

    def begin(
        self, epoch: int, size: int, cursor: int, earlier: Iterable[int] = (), end: int = ENDLESS
    ) -> None:
        spans = [(unit, unit + 1) for unit in earlier] + [(cursor // size, end)]
        self.epoch, self.size, self.held, self.outpaced = epoch, size, {}, []
        self.free = _merged([(start, stop) for start, stop in spans if start < stop])

    def resize(self, size: int) -> None:
        """After a resume with another batch size, a few items are repeated and none is skipped."""
        old, left = self.size, self.remaining()
        self.size, self.held = size, {}
        self.free = _merged([(a * old // size, min(-(-b * old // size), ENDLESS)) for a, b in left])

    def remaining(self) -> Spans:
        return _merged([span for spans in (self.free, *self.held.values()) for span in spans])

    def count(self, rank: int) -> int:
        return _length(self.held.get(rank, []))

    def unit(self, rank: int, place: int) -> int:
        return _split(self.held[rank], place)[1][0][0]

    def commit(self, rank: int, count: int) -> None:
        self.held[rank] = _split(self.held.get(rank, []), count)[1]

    def first(self, rank: int, count: int) -> list[int]:
        front = _split(self.held.get(rank, []), count)[0]
        return [unit for start, stop in front for unit in range(start, stop)]

    def remove(self, rank: int, units: Collection[int]) -> None:
        """Shards may end in any order."""
        queue = self.first(rank, self.count(rank))
        self.held[rank] = [(unit, unit + 1) for unit in queue if unit not in units]

    def end_at(self, end: int) -> None:
        for spans in (self.free, *self.held.values()):
            spans[:] = [(start, min(stop, end)) for start, stop in spans if start < end]

    def deal(self, claims: Mapping[int, Claim], ahead: int) -> None:
        """Gives each member ``ahead`` unused units, or levels the queues if there are too few."""
        takers = [rank for rank, claim in claims.items() if claim.wants]
        for rank in sorted(self.held.keys() - takers):
            self._shorten(rank, claims[rank].kept if rank in claims else 0)
        if not takers:
            return
        unused = {rank: self.count(rank) - claims[rank].used for rank in takers}
        level = (_length(self.free) + sum(unused.values())) // len(takers)
        for rank in takers:
            self._shorten(rank, max(claims[rank].kept, claims[rank].used + level))
        for target in (min(level, ahead), min(level + 1, ahead)):
            for rank in sorted(takers, key=unused.__getitem__):
                more, self.free = _split(self.free, claims[rank].used + target - self.count(rank))
                self.held[rank] = self.held.get(rank, []) + more

    def _shorten(self, rank: int, count: int) -> None:
        self.held[rank], returned = _split(self.held.get(rank, []), count)
        self.free = _merged(self.free + returned)
