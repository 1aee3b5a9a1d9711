"""Which member trains on which part of the epoch. The rules are pure, so all members agree.

The epoch is cut into units, each with the data of one optimizer step. A member holds a queue of
units, and uses them from the front without asking. A unit stays in the queue until the progress
made on it is in the outer weights, so the units of a lost member are dealt again.
In a stream that is dealt by shard, a unit is a shard.
"""

import bisect
import dataclasses
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from papilio._diloco.rules.spans import Spans, below, length, merged, split, units, without
from papilio._job.data import shard_rules
from papilio._state.records import Record

ENDLESS = shard_rules.ENDLESS  # the end of an epoch whose length is not known yet


class Claim(NamedTuple):
    """What a member says about its queue."""

    used: int
    kept: int  # it uses no more units than these until the deal is over
    wants: bool  # more units
    most: int = ENDLESS  # unused units that it may hold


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
        self.free = merged([(start, stop) for start, stop in spans if start < stop])

    def resize(self, size: int) -> None:
        """After a resume with another batch size, a few items are repeated and none is skipped."""
        old, left = self.size, self.remaining()
        self.size, self.held = size, {}
        self.free = merged([(a * old // size, min(-(-b * old // size), ENDLESS)) for a, b in left])

    def remaining(self) -> Spans:
        return merged([span for spans in (self.free, *self.held.values()) for span in spans])

    def lowest(self) -> int | None:
        """The first unit that has not counted."""
        return min(
            (min(some)[0] for some in (self.free[:1], *self.held.values()) if some), default=None
        )

    def count(self, rank: int) -> int:
        return length(self.held.get(rank, []))

    def unit(self, rank: int, place: int) -> int:
        return split(self.held[rank], place)[1][0][0]

    def commit(self, rank: int, count: int) -> None:
        self.held[rank] = split(self.held.get(rank, []), count)[1]

    def first(self, rank: int, count: int) -> list[int]:
        return units(split(self.held.get(rank, []), count)[0])

    def remove(self, rank: int, ended: Collection[int]) -> None:
        """Shards may end in any order."""
        queue = self.first(rank, self.count(rank))
        self.held[rank] = [(unit, unit + 1) for unit in queue if unit not in ended]

    def end_at(self, end: int) -> None:
        for spans in (self.free, *self.held.values()) if end < ENDLESS else ():
            spans[:] = below(spans, end)

    def deal(self, claims: Mapping[int, Claim], ahead: int, miners: Collection[int] = ()) -> None:
        """Gives each member ``ahead`` unused units, or levels the queues if there are too few."""
        takers = [rank for rank, claim in claims.items() if claim.wants]
        for rank in sorted(self.held.keys() - takers - set(miners)):
            self._shorten(rank, claims[rank].kept if rank in claims else 0)
        if not takers:
            return
        unused = {rank: self.count(rank) - claims[rank].used for rank in takers}
        level = (length(self.free) + sum(unused.values())) // len(takers)
        for rank in takers:
            used, kept, _, most = claims[rank]
            self._shorten(rank, max(kept, used + min(level, most)))
        for target in (min(level, ahead), min(level + 1, ahead)):
            for rank in sorted(takers, key=unused.__getitem__):
                used, _, _, most = claims[rank]
                more, self.free = split(self.free, used + min(target, most) - self.count(rank))
                self.held[rank] = self.held.get(rank, []) + more

    def _shorten(self, rank: int, count: int) -> None:
        self.held[rank], returned = split(self.held.get(rank, []), count)
        self.deal_again(returned)

    # A miner's units are a set, because it says which of them it has used.

    def lend(self, miner: int, count: int) -> None:
        more, self.free = split(self.free, count)
        self.held[miner] = merged(self.held.get(miner, []) + more)

    def holds(self, miner: int, spans: Spans) -> bool:
        """Whether these are distinct units of that miner."""
        distinct = all(a < b for a, b in spans) and length(merged(spans)) == length(spans)
        return distinct and not without(spans, self.held.get(miner, []))

    def consume(self, miner: int, spans: Spans) -> None:
        self.held[miner] = without(self.held.get(miner, []), spans)

    def release(self, miner: int) -> None:
        self.deal_again(self.held.pop(miner, []))

    def deal_again(self, spans: Spans) -> None:
        for span in spans:
            low = max((at := bisect.bisect(self.free, span)) - 1, 0)
            self.free[low : at + 1] = merged([*self.free[low : at + 1], span])
