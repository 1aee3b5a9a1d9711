"""What each member has done since it last passed an audit. The rules are pure.

Work is unverified from the last passed audit before a failure to the first one after it, whatever
the cause of the failure. An excuse therefore earns nothing.
"""

import dataclasses
from collections.abc import Iterable, Mapping

from papilio._state.records import Record

# How often an epoch deals a batch again. The limits end an epoch in which every audit fails.
_AFTER_FAILURE, _AFTER_REMOVAL = 1, 3


@dataclasses.dataclass
class Trail(Record):
    samples: dict[int, int] = dataclasses.field(default_factory=dict)  # that are paid so far
    doubted: set[int] = dataclasses.field(default_factory=set)  # their latest audit has failed
    leaving: set[int] = dataclasses.field(default_factory=set)  # they were told to, and still work
    epoch: int = 0
    items: dict[int, list[int]] = dataclasses.field(default_factory=dict)  # of this epoch, by rank
    repeats: dict[int, int] = dataclasses.field(default_factory=dict)  # by item

    def on_step(
        self, epoch: int, samples: Mapping[int, int], items: Mapping[int, list[int]]
    ) -> dict[int, int]:
        """Returns the samples of this step that are unverified."""
        if epoch != self.epoch:
            self.epoch, self.items, self.repeats = epoch, {}, {}
        for rank, some in items.items():
            self.items.setdefault(rank, []).extend(some)
        for rank in samples.keys() - self.doubted:
            self.samples[rank] = self.samples.get(rank, 0) + samples[rank]
        return {rank: number for rank, number in samples.items() if rank in self.doubted}

    def on_pass(self, rank: int) -> None:
        self.doubted.discard(rank)
        self.samples.pop(rank, None)
        self.items.pop(rank, None)

    def on_failure(self, rank: int, items: Iterable[int]) -> tuple[int, list[int]]:
        """Takes the audited items. Returns the samples that are unverified, and what to deal."""
        self.doubted.add(rank)
        return self.samples.pop(rank, 0), self._repeat(rank, items, _AFTER_FAILURE)

    def on_removal(self, rank: int) -> list[int]:
        """The member is convicted or must leave. Returns the items to deal again."""
        return self._repeat(rank, self.items.get(rank, ()), _AFTER_REMOVAL)

    def _repeat(self, rank: int, items: Iterable[int], limit: int) -> list[int]:
        again = {item: self.repeats.get(item, 0) + 1 for item in items}
        again = {item: times for item, times in again.items() if times <= limit}
        self.repeats |= again
        self.items[rank] = [item for item in self.items.get(rank, ()) if item not in again]
        return list(again)
