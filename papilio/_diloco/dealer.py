"""Loads the batches of this member's shares."""

import bisect
from collections.abc import Iterator
from typing import Any

from papilio._diloco.handoff import Handoff
from papilio._diloco.meeting_rules import Waits
from papilio._diloco.shares import Shares
from papilio._job.job import Job
from papilio._replication.data import Indexed
from papilio._replication.order import Order


class ShareDealer:
    def __init__(self, order: Order, job: Job, shares: Shares, accumulate: int) -> None:
        self.unit: int | None = None  # the one that was taken
        self._order = order
        self._source = order.source
        self._membership = job.membership
        self._position = job.position
        self._shares = shares
        self._size = order.source.unit * accumulate

    def begin(self, handoff: Handoff, ahead: int) -> None:
        """A collective if the epoch has not begun. ``ahead`` units will be dealt at first."""
        position, shares, size = self._position, self._shares, self._size
        self._handoff, self.unit, fresh = handoff, None, position.order is None
        self._order.follow(joined=True)
        if fresh or shares.epoch != position.epoch:
            shares.begin(position.epoch, size, position.cursor)
        elif size != shares.size and self._membership.rank not in self._membership.returned:
            shares.resize(size)
        if size != shares.size:
            self._order.refuse()
        handoff.deals = True
        if isinstance(self._source, Indexed):
            self._exists(ahead)

    def _exists(self, unit: int) -> bool:
        def lacks(unit: int) -> bool:
            return not self._source.has(unit * self._shares.size)

        if unit < self._handoff.end and lacks(unit):
            self._handoff.end = bisect.bisect(range(unit), False, key=lacks)
            self._handoff.call()
        return unit < self._handoff.end

    def _next(self) -> int | None:
        with (handoff := self._handoff).changed:
            usable = handoff.used < handoff.usable
            return self._shares.unit(self._membership.rank, handoff.used) if usable else None

    def take(self) -> bool:
        """Takes the next unit of the queue, if there is one."""
        self.unit = None
        # Reading ahead in a stream takes time, in which the unit may go to another member.
        if (unit := self._next()) is not None and self._exists(unit):
            with (handoff := self._handoff).changed:
                if self._next() == unit:
                    self.unit, handoff.waits = unit, Waits.NO
                    handoff.used += 1
        return self.unit is not None

    def put_back(self) -> None:
        with self._handoff.changed:
            self._handoff.used -= self.unit is not None

    def batches(self) -> Iterator[tuple[Any, int]]:
        """Yields the unit's batches with their numbers of samples, which is 0 for placeholders."""
        source, size = self._source, self._shares.size
        for offset in range(0, size, source.unit):
            item = (self.unit or 0) * size + offset
            if self.unit is not None and source.has(item):
                batch = source.load(item, source.unit)
                yield batch, source.samples(item, batch)
            else:
                yield source.load(0, 0), 0
