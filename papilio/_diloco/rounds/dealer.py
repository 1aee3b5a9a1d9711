"""Loads the batches of this member's shares."""

import bisect
import functools
import math
from collections.abc import Callable, Iterator
from typing import Any

from papilio._diloco.rounds.batch_group import BatchGroup
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.rounds import AHEAD
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._diloco.rules.meeting_rules import Waits
from papilio._diloco.rules.spans import Spans
from papilio._diloco.rules.suspects import Attempt
from papilio._job.data import shard_rules, splitting
from papilio._job.data.data import Indexed
from papilio._job.data.order import Order
from papilio._job.data.shards import Reader
from papilio._job.data.streams import Streamed
from papilio._state import rng


def batch_size_of(order: Order) -> int:
    """It is 1 if the batches do not consist of single items of the data."""
    if order.items_are_samples:
        return order.source.unit if order.reader is None else order.reader.shards.unit
    return getattr(splitting.inner_loader(order.loader), "batch_size", None) or order.source.unit


def step_seed(order: Order, *place: int) -> int:
    """The seed with which an audited miner trains on the batch at that place in the data."""
    return rng.derive(*order.opened, "step", *place)


def _is_replayed(training: DiLoCoTraining) -> bool:
    return bool(training.job.is_miner and training.job.settings.audit)


class UnitDealer:
    """If a step has another size than a unit, it takes as many units as fill whole steps."""

    def __init__(
        self, order: Order, training: DiLoCoTraining, handoff: Handoff, same: BatchGroup | None
    ) -> None:
        self._same = same
        self._order = order
        self._source = order.source
        self._accumulate = order.accumulate
        self._replica = training.replica
        self._shares = training.replica.shares
        self._rank = training.membership.rank
        self._handoff = handoff
        self._units: list[int] = []  # those that were taken
        self._wanted = handoff.data.stride
        self._retained_in = -1  # the round
        self._is_replayed = _is_replayed(training)
        if self._is_replayed and isinstance(self._source, Indexed):
            self._source.repeatable = True
        self._deadly_data = training.deadly_data
        if isinstance(self._source, Indexed):
            self._source.may_prefetch = self._may_prefetch

    def _may_prefetch(self, item: int) -> bool:
        """A worker that died in advance would put the blame on another batch."""
        size = self._shares.size
        units = range(item // size, (item + self._source.unit - 1) // size + 1)
        own = self._shares.held.get(self._rank, [])
        if self._same:  # this rank may load the units of another one
            own = [(units.start, units.stop)]
        return all(self._deadly_data.may_prefetch(unit, own) for unit in units)

    def _items_of(self, units: list[int]) -> list[int]:
        size = self._shares.size
        return [item for unit in units for item in range(unit * size, (unit + 1) * size)]

    def _announce(self) -> None:
        attempt = None
        if any(map(self._deadly_data.is_suspect, self._units)):
            items = [item for item in self._items_of(self._units) if self._source.has(item, 1)]
            attempt = Attempt(self._source.name_of(items), self._units)
        self._deadly_data.announce(self._handoff, attempt)

    def look_ahead(self, unit: int) -> None:
        if isinstance(self._source, Indexed):
            self._exists(unit)

    def _exists(self, unit: int) -> bool:
        def lacks(unit: int) -> bool:
            return not self._source.has(unit * self._shares.size)

        if unit < self._handoff.data.end and lacks(unit):
            self._handoff.data.end_at(bisect.bisect(range(unit), False, key=lacks))
            self._handoff.call()
        return unit < self._handoff.data.end

    def _next(self) -> int | None:
        with (handoff := self._handoff).changed:
            return (
                self._shares.unit(self._rank, handoff.data.used) if handoff.data.has_unit else None
            )

    def _retain(self, stream: Streamed) -> None:
        """This member may be dealt any unit that has not counted yet, also one behind it."""
        with self._handoff.changed:
            spans, size = self._shares.remaining() + self._handoff.data.audited, self._shares.size
        self._retained_in = self._replica.totals.rounds
        self._order.exchange_marks()
        stream.retain(lambda item: any(start <= item // size < stop for start, stop in spans))

    def take(self) -> bool:
        """Takes the next units of the queue, if there are any."""
        self._units = []
        if self._handoff.data.horizon:
            self.look_ahead(self._handoff.data.horizon)
        if isinstance(self._source, Streamed) and self._retained_in != self._replica.totals.rounds:
            self._retain(self._source)
        while len(self._units) < self._wanted and not self._handoff.miner.is_full:
            # Reading ahead in a stream takes time, in which the unit may go to another member.
            if (unit := self._next()) is None or not self._exists(unit):
                break
            with (handoff := self._handoff).changed:
                if self._next() != unit:
                    break
                handoff.data.use(1)
                handoff.wait(Waits.NO)
            self._units.append(unit)
        return self.has_batches

    @property
    def has_batches(self) -> bool:
        return bool(self._units)

    def put_back(self) -> None:
        self._handoff.data.use(-len(self._units))

    def release(self) -> None:
        """Undoes the latest ``take()``."""
        self.put_back()

    def batches(self) -> Iterator[tuple[Any, int]]:
        """Yields the units' batches with their numbers of samples, which is 0 for placeholders."""
        source, size = self._source, self._shares.size
        self._announce()
        items = self._items_of(self._same.of_reader(self._units) if self._same else self._units)
        for index, start in enumerate(range(0, self._wanted * size, source.unit)):
            some = items[start : start + source.unit]
            if some and source.has(some[0]):
                loaded = self._alike(functools.partial(self._load, some), some[0])
                if self._is_replayed:
                    rng.seed_global(step_seed(self._order, some[0]))
                yield loaded
            elif index % self._accumulate or not index or self._replica.in_lockstep:
                yield self._alike(source.placeholder, 0), 0
            else:  # only the ranks that share their gradients need equally many steps
                break
        self._handoff.data.set_attempt(None)

    def _alike(self, load: Callable[[], Any], item: int) -> Any:
        """Gives the ranks that share a batch the same random augmentation."""
        if self._same is None:
            return load()
        epoch, seed = self._order.opened
        with rng.Sandbox(rng.derive(epoch, seed, item)).active():
            return load()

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
        self,
        order: Order,
        reader: Reader,
        training: DiLoCoTraining,
        handoff: Handoff,
        same: BatchGroup | None,
    ) -> None:
        self._same = same
        self._order = order
        self._reader = reader
        self._position = training.job.position
        self._shares = training.replica.shares
        self._rank = training.membership.rank
        self._handoff = handoff
        self._resets = -1
        self._before: shard_rules.Places = {}
        self._has_closed = False  # since the last batch
        self._opened: list[tuple[int, int, Spans]] = []  # shards since then: first sample and gaps
        self._training = training
        self._deadly_data = training.deadly_data
        self._suspect_until: dict[int, int] = {}  # a sample, by shard
        self._is_replayed = _is_replayed(training)
        reader.shards.repeatable = bool(training.job.settings.audit)
        handoff.data.end_at(reader.shards.count)

    def take(self) -> bool:
        """Opens further shards of the queue. Returns whether there is a batch."""
        handoff, reader = self._handoff, self._reader
        if handoff.data.follows or handoff.miner.is_full:
            return False
        if self._resets != handoff.data.resets or handoff.data.yields:
            self._resets = handoff.data.resets
            reader.close()
            self._has_closed = True
            self._opened = []
        while len(reader) < reader.most_lanes:
            with handoff.changed:
                if handoff.data.yields or not handoff.data.has_unit:
                    break
                shard = self._shares.unit(self._rank, handoff.data.used)
                start = handoff.data.places[shard] = shard_rules.place_in(self._position, shard)
                handoff.data.use(1)
            if self._is_replayed:  # a mark skips samples without drawing their random numbers
                start = start._replace(mark=None)
            self._open(shard, start)
        if len(reader):
            handoff.wait(Waits.NO)
        return self.has_batches

    def _open(self, shard: int, start: shard_rules.Place) -> None:
        waits = self._handoff.waits
        if self._deadly_data.is_suspect(shard):
            # Its lost readers cannot have come further without a round in which they counted.
            steps = AHEAD * max(self._training.every, self._training.replica.totals.longest)
            samples = steps * self._order.accumulate * self._reader.shards.unit
            self._suspect_until[shard] = start.done + samples
            self._handoff.wait(Waits.NO)  # a member that waits announces nothing
        self._announce((shard, start.done))
        gaps = self._deadly_data.gaps_in(shard)
        self._reader.add(shard, start, self._handoff.data.places, gaps)
        self._opened.append((shard, start.done, gaps))
        if waits != self._handoff.waits and not len(self._reader):
            self._handoff.wait(waits)

    def _announce(self, place: tuple[int, int] | None) -> None:
        attempt = None
        if place and place[1] < self._suspect_until.get(place[0], 0):
            shard, done = place
            shards = self._reader.shards
            stop = done + (1 + shards.ahead) * shards.unit
            attempt = Attempt(f"shard {shards.index_of(shard)}", [shard], done, stop)
        self._deadly_data.announce(self._handoff, attempt)

    @property
    def has_batches(self) -> bool:
        return bool(len(self._reader)) and not self._handoff.data.follows

    def put_back(self) -> None:
        self._handoff.data.replace_places(self._before)

    def release(self) -> None:
        """An open shard has no progress to undo."""

    def batches(self) -> Iterator[tuple[Any, int]]:
        for index in range(self._order.accumulate):
            if index:
                self.take()
            self._before = dict(self._handoff.data.places)
            self._announce(self._reader.upcoming)
            self._follow_reader()
            places = {} if self._handoff.data.follows else self._handoff.data.places
            loaded = self._reader.next(places)
            if self._is_replayed:
                rng.seed_global(step_seed(self._order, *self._reader.latest))
            yield loaded
        self._handoff.data.set_attempt(None)

    def _follow_reader(self) -> None:
        """The ranks that share batches open and close the same shards as their reader."""
        own = (self._has_closed, self._opened)
        self._has_closed = False
        self._opened = []
        has_closed, opened = self._same.of_reader(own) if self._same else own
        if not self._handoff.data.follows:
            return
        if has_closed:
            self._reader.close()
        for shard, done, gaps in opened:
            with self._handoff.changed:
                known = shard_rules.place_in(self._position, shard)
            start = known if known.done == done else shard_rules.Place(done)
            self._reader.add(shard, start, {}, gaps)


def open_dealer(
    order: Order, training: DiLoCoTraining, handoff: Handoff, ahead: int, same: BatchGroup | None
) -> UnitDealer | ShardDealer:
    """A collective if the epoch has not begun. ``ahead`` units will be dealt at first."""
    position, shares = training.job.position, training.replica.shares
    fresh, size = position.order is None, training.replica.totals.unit
    order.follow(joined=True)
    training.fit_batches(order)
    if fresh or shares.epoch != position.epoch:
        if position.shards:
            shares.begin(position.epoch, 1, position.cursor, position.begun, position.shards)
        else:
            shares.begin(position.epoch, size, position.cursor)
    elif size != shares.size and not position.shards:
        shares.resize(size)
    training.deadly_data.open()
    by_shard = order.reader is not None
    step = 1 if by_shard else order.source.unit * order.accumulate
    stride = math.lcm(step, shares.size) // shares.size
    handoff.data.open(by_shard, bool(same and not same.is_reader), stride)
    if same:
        same.require_equal_loaders(order)
    if order.reader is not None:
        return ShardDealer(order, order.reader, training, handoff, same)
    dealer = UnitDealer(order, training, handoff, same)
    dealer.look_ahead(ahead)
    return dealer
