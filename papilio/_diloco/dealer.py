"""Loads the batches of this member's shares."""

import bisect
import math
from collections.abc import Iterator
from typing import Any

from papilio._diloco.handoff import Handoff
from papilio._diloco.meeting_rules import Waits
from papilio._diloco.training import DiLoCoTraining
from papilio._replication import shard_rules
from papilio._replication.data import Indexed
from papilio._replication.order import Order
from papilio._replication.shards import Reader
from papilio._replication.streams import Streamed


class UnitDealer:
    """If a step has another size than a unit, it takes as many units as fill whole steps."""

    def __init__(self, order: Order, training: DiLoCoTraining, handoff: Handoff) -> None:
        self._order = order
        self._source = order.source
        self._accumulate = order.accumulate
        self._replica = training.replica
        self._shares = training.replica.shares
        self._rank = training.membership.rank
        self._handoff = handoff
        self._units: list[int] = []  # those that were taken
        step = order.source.unit * order.accumulate
        self._wanted = handoff.stride = math.lcm(step, self._shares.size) // self._shares.size
        self._retained_in = -1  # the round

    def look_ahead(self, unit: int) -> None:
        if isinstance(self._source, Indexed):
            self._exists(unit)

    def _exists(self, unit: int) -> bool:
        def lacks(unit: int) -> bool:
            return not self._source.has(unit * self._shares.size)

        if unit < self._handoff.end and lacks(unit):
            self._handoff.end = bisect.bisect(range(unit), False, key=lacks)
            self._handoff.call()
        return unit < self._handoff.end

    def _next(self) -> int | None:
        with (handoff := self._handoff).changed:
            return self._shares.unit(self._rank, handoff.used) if handoff.has_unit else None

    def _retain(self, stream: Streamed) -> None:
        """This member may be dealt any unit that has not counted yet, also one behind it."""
        with self._handoff.changed:
            spans, size = self._shares.remaining() + self._handoff.audited, self._shares.size
        self._retained_in = self._replica.totals.rounds
        self._order.exchange_marks()
        stream.retain(lambda item: any(start <= item // size < stop for start, stop in spans))

    def take(self) -> bool:
        """Takes the next units of the queue, if there are any."""
        self._units = []
        if self._handoff.horizon:
            self.look_ahead(self._handoff.horizon)
        if isinstance(self._source, Streamed) and self._retained_in != self._replica.totals.rounds:
            self._retain(self._source)
        while len(self._units) < self._wanted:
            # Reading ahead in a stream takes time, in which the unit may go to another member.
            if (unit := self._next()) is None or not self._exists(unit):
                break
            with (handoff := self._handoff).changed:
                if self._next() != unit:
                    break
                handoff.used, handoff.waits = handoff.used + 1, Waits.NO
            self._units.append(unit)
        return self.has_batches

    @property
    def has_batches(self) -> bool:
        return bool(self._units)

    def put_back(self) -> None:
        with self._handoff.changed:
            self._handoff.used -= len(self._units)

    def batches(self) -> Iterator[tuple[Any, int]]:
        """Yields the units' batches with their numbers of samples, which is 0 for placeholders."""
        source, size = self._source, self._shares.size
        items = [item for unit in self._units for item in range(unit * size, (unit + 1) * size)]
        for index, start in enumerate(range(0, self._wanted * size, source.unit)):
            some = items[start : start + source.unit]
            if some and source.has(some[0]):
                yield self._load(some)
            elif index % self._accumulate or not index or self._replica.in_lockstep:
                yield source.placeholder(), 0
            else:  # only the ranks that share their gradients need equally many steps
                return

    def _load(self, items: list[int]) -> tuple[Any, int]:
        source, first = self._source, items[0]
        if isinstance(source, Indexed) and items != list(range(first, first + source.unit)):
            items = [item for item in items if source.has(item, 1)]
            return source.load_items(items), len(items)
        batch = source.load(first, (source.unit,))
        return batch, source.samples(first, batch)


class ShardDealer:
    """A unit is a shard, which stays in the queue until all of its samples have counted."""

    def __init__(
        self, order: Order, reader: Reader, training: DiLoCoTraining, handoff: Handoff
    ) -> None:
        self._order = order
        self._reader = reader
        self._position = training.job.position
        self._shares = training.replica.shares
        self._rank = training.membership.rank
        self._handoff = handoff
        self._resets = -1
        self._before: shard_rules.Places = {}
        handoff.end = reader.shards.count

    def take(self) -> bool:
        """Opens further shards of the queue. Returns whether there is a batch."""
        handoff, reader = self._handoff, self._reader
        if self._resets != handoff.resets or handoff.yields:
            self._resets = handoff.resets
            reader.close()
        while len(reader) < reader.most_lanes:
            with handoff.changed:
                if handoff.yields or not handoff.has_unit:
                    break
                shard = self._shares.unit(self._rank, handoff.used)
                start = handoff.places[shard] = shard_rules.place_in(self._position, shard)
                handoff.used += 1
            reader.add(shard, start, handoff.places)
        if len(reader):
            handoff.waits = Waits.NO
        return self.has_batches

    @property
    def has_batches(self) -> bool:
        return bool(len(self._reader))

    def put_back(self) -> None:
        self._handoff.places = self._before

    def batches(self) -> Iterator[tuple[Any, int]]:
        for index in range(self._order.accumulate):
            if index:
                self.take()
            self._before = dict(self._handoff.places)
            yield self._reader.next(self._handoff.places)


def open_dealer(
    order: Order, training: DiLoCoTraining, handoff: Handoff, ahead: int
) -> UnitDealer | ShardDealer:
    """A collective if the epoch has not begun. ``ahead`` units will be dealt at first."""
    position, shares = training.job.position, training.replica.shares
    fresh, size = position.order is None, training.replica.totals.unit
    order.follow(joined=True)
    if fresh or shares.epoch != position.epoch:
        if position.shards:
            shares.begin(position.epoch, 1, position.cursor, position.begun, position.shards)
        else:
            shares.begin(position.epoch, size, position.cursor)
    elif size != shares.size and not position.shards:
        shares.resize(size)
    handoff.deals, handoff.by_shard = True, order.reader is not None
    if order.reader is not None:
        return ShardDealer(order, order.reader, training, handoff)
    dealer = UnitDealer(order, training, handoff)
    dealer.look_ahead(ahead)
    return dealer
