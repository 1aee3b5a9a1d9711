"""Loads this rank's batch of each round."""

import os
from collections.abc import Collection
from typing import Any, NamedTuple

from papilio._backend.group.table import Table
from papilio._elastic.lost_batches import LostBatches, Turn
from papilio._job.data import marks, shard_rules, turns
from papilio._job.data.data import Indexed, copy_of
from papilio._job.data.order import Order
from papilio._job.data.samplers import length_or_none
from papilio._job.data.shard_rules import MOST_LANES, Place, Places
from papilio._job.data.shards import Reader
from papilio._job.data.streams import Streamed
from papilio._job.data.turns import Size, Task
from papilio._job.definition.definition_rules import Difference, Section
from papilio._job.job import Job
from papilio._state import rng
from papilio._state.records import Position

_SHARED_MARKS = 4 * marks.EVERY  # batches between two exchanges of them
_PLACEHOLDERS = 8  # batches at the start of an epoch


class Dealt(NamedTuple):
    batch: Any
    weight: float  # of its gradient; 0 for a placeholder
    averages: bool = True  # DDP must skip the average unless all members have a backward pass here


def size_of(loader: Any, source: Indexed | Streamed, accumulate: int, ranks: int | None) -> Size:
    """``ranks`` is None in a job that has no fixed number of them."""
    size = Size(source.unit, accumulate, source.least, 1)
    if ranks is None or not isinstance(source, Indexed) or source.length is None:
        return size
    if (own_batches := length_or_none(loader)) is None:
        return size
    return size._replace(least=turns.least_for_length(source.length, size, ranks, own_batches))


class Progress:
    """What this rank has read of its shards since the last step, which the step's row reports."""

    def __init__(self, position: Position) -> None:
        self.places: Places = {}
        self._position = position

    def row(self) -> list[float] | None:
        if not self._position.shards:
            return None
        values = [x for shard, one in self.places.items() for x in (shard, one.done, one.ended)]
        return [*values, *[-1.0] * 3 * MOST_LANES][: 3 * MOST_LANES]

    def commit(self, rows: Table[list[float] | None]) -> None:
        position, self.places = self._position, {}
        for rank, row in rows.everyone.items():
            for shard, done, ended in zip(*[iter(row or ())] * 3, strict=True):
                if (shard, rank) in position.holders.items() and 0 <= done < 2**52:
                    shard_rules.commit(position, int(shard), Place(int(done), ended == 1))


class Dealer:
    def __init__(self, order: Order, job: Job, progress: Progress, lists_tasks: bool) -> None:
        self.tasks: dict[int, Task] = {}  # of the latest round, by rank
        self.takers = 0  # the readers that got a batch in the latest round
        self.lost = LostBatches(job.membership.say)
        self._order = order
        self._job = job
        self._membership = job.membership
        self._position = job.position
        self._taker = order.readers.of[job.membership.rank]  # this rank loads that rank's batches
        self._progress = progress
        self._lists_tasks = lists_tasks
        self._sizes: dict[int, Size] = {}
        self._view, self._joins = -1, job.joins
        self._marks: dict[int, Any] = {}  # the newest of each shard that this rank reads
        self._lost_since = job.joins

    def next(self, excluded: Collection[int]) -> Dealt | None:
        """Returns None at the end of the epoch. It is sometimes a collective."""
        if not self._order.readers.share_batches:
            return self._next(excluded)
        # The global generators are seeded for each batch, which must not reach the model's dropout.
        outside = rng.global_state()
        try:
            return self._next(excluded)
        finally:
            rng.restore_global(outside)

    def _next(self, excluded: Collection[int]) -> Dealt | None:
        order, membership, position = self._order, self._membership, self._position
        order.follow(membership.joined)
        if self._lost_since != self._job.joins:  # its latest step is not the job's
            self._lost_since = self._job.joins
            self.lost = LostBatches(membership.say)
        self.tasks = {}
        self.takers = 0
        if membership.joined and self._view != self._job.views:
            self._agree_on_sizes()
        if not membership.joined:
            source = order.source if order.reader is None else order.reader
            return Dealt(source.placeholder(self._choose_placeholder()), 0)
        index = position.rounds % order.accumulate
        if index == 0:
            self.lost.end_step(order.source, membership.members)
        if index == 0 and order.exhausted():
            return None
        workers = turns.workers(membership.members, excluded)
        takers = {rank: self._sizes[rank] for rank in order.readers.among(workers)}
        self.takers = len(takers)
        last, position.rounds = index + 1 == order.accumulate, (index + 1) % order.accumulate
        if order.reader is not None:
            batch, weight = self._from_shards(order.reader, takers, index)
        elif len({one[:2] for one in self._sizes.values()}) == 1:
            batch, weight = self._in_turn(list(takers))
        else:
            batch, weight = self._by_step(takers, index, last)
        alike = len({one.accumulate for one in self._sizes.values()}) == 1
        return Dealt(batch, weight, alike or last)

    def _choose_placeholder(self) -> int:
        """The epoch's first batch may have killed this rank. Ranks that share batches cannot
        choose by their restarts, because their launchers count separately."""
        restarts = os.environ.get("TORCHELASTIC_RESTART_COUNT", "")
        is_free = restarts.isdecimal() and not self._order.readers.share_batches
        return int(restarts) % _PLACEHOLDERS if is_free else 0

    def _agree_on_sizes(self) -> None:
        order, reader, membership = self._order, self._order.reader, self._membership
        ranks = None if order.definition.invited else order.readers.count
        own = size_of(order.loader, order.source, order.accumulate, ranks)
        if reader is not None:
            own = own._replace(batch=reader.shards.unit, lanes=reader.most_lanes)
        self._view, table = self._job.views, membership.gather(own)
        self._position.least = min(one.least for one in table.validators.values())
        if self._lists_tasks:  # the definition has compared them
            self._sizes = dict.fromkeys(table.everyone, own)
            return
        if order.readers.share_batches:
            self._require_equal_loaders(own)
        self._sizes = turns.limit_sizes(table)
        if (allowed := self._sizes[membership.rank]) != own:
            found = Difference(Section.BATCHES, "the size of a step", own.step, allowed.step)
            order.definition.refuse([found], f"A miner may have {turns.MINER_LEAD} times that")

    def _require_equal_loaders(self, own: Size) -> None:
        """A collective. The workers of a stream determine its order and its random numbers."""
        order, membership = self._order, self._membership
        workers = 0 if order.reader is None else order.reader.shards.workers
        loaders = membership.gather([*own, workers]).everyone
        if ranks := order.readers.dissenters(loaders):
            raise ValueError(
                f"papilio: rank {ranks[0]} shares its batches with rank "
                f"{order.readers.of[ranks[0]]}, so both need the same batch_size, drop_last, "
                "num_workers and accumulate"
            )

    def _in_turn(self, takers: list[int]) -> tuple[Any, float]:
        membership, source, first = self._membership, self._order.source, self._position.cursor
        items = turns.deal(self._position, takers, membership.group.miners(), source.unit)
        # An excluded rank needs changing data to show that it has recovered.
        own, strides = items.get(self._taker, first), (len(takers) * source.unit,)
        if self._lists_tasks:
            batch = self._list_tasks(items, own, strides)
        else:
            batches = {rank: range(item, item + source.unit) for rank, item in items.items()}
            self.lost.add(Turn(batches, strides[0]))
            batch = source.load(own, strides)
        return batch, self._taker in items and source.gives(own)

    def _by_step(self, takers: dict[int, Size], index: int, last: bool) -> tuple[Any, float]:
        source, rank, first = self._order.source, self._taker, self._position.cursor
        starts, size = turns.deal_step(self._position, takers, last), self._sizes[rank]
        item = starts.get(rank, first) + index * size.batch
        jump = sum(one.step for one in takers.values()) - size.step + size.batch
        strides = (*[size.batch] * (size.accumulate - 1), max(jump, 1))
        batch = source.load(item, (*strides[index:], *strides[:index]))
        if last:
            steps = {r: range(start, start + takers[r].step) for r, start in starts.items()}
            self.lost.add(Turn(steps, self._position.cursor - first))
        counts = rank in takers and source.gives(item)
        return batch, counts and turns.weight(rank, takers, len(takers))

    def _from_shards(
        self, reader: Reader, takers: dict[int, Size], index: int
    ) -> tuple[Any, float]:
        position, rank, places = self._position, self._taker, self._progress.places
        if self._joins != self._job.joins:  # others may have continued its shards
            self._joins = self._job.joins
            reader.close()
            places.clear()
        steps = max(1, _SHARED_MARKS // max(one.accumulate for one in takers.values()))
        if index == 0 and reader.shards.has_marks and position.step % steps == 0:
            self._share_marks()
        if index == 0:
            self._skip_deadly(reader, max(size.step for size in takers.values()))
        lanes = {one: size.lanes for one, size in takers.items()}
        changed = index == 0 and shard_rules.assign(position, lanes)
        reader.keep(lambda shard: position.holders.get(shard) == rank)
        for shard, holder in position.holders.items():
            if holder == rank and shard not in reader and not places.get(shard, Place(0)).ended:
                reader.add(
                    shard, places.get(shard) or shard_rules.place_in(position, shard), places
                )
        if changed:  # opening a shard may take longer than the others would wait within a step
            self._membership.assemble()
            self._job.on_pause()
        batch, samples = reader.next(places)
        self._marks |= {shard: one.mark for shard, one in places.items() if one.mark}
        readers = {one: takers[one] for one in takers if one in position.holders.values()}
        return batch, samples and turns.weight(rank, readers, len(takers))

    def _skip_deadly(self, reader: Reader, step: int) -> None:
        membership = self._membership
        skipped = shard_rules.skip_deadly(self._position, membership.members, step)
        for shard, samples in skipped.items():
            last = "the end" if samples.stop == shard_rules.ENDLESS else samples[-1]
            membership.say(
                f"the samples {samples[0]} to {last} of shard "
                f"{reader.shards.index_of(shard)} are skipped, because two ranks were lost while "
                "they were next; check these records"
            )

    def _share_marks(self) -> None:
        """A miner's state of a dataset is never loaded."""
        own = [[shard, at, state.hex()] for shard, (at, state) in self._marks.items()]
        self._marks = {}
        for row in self._membership.group.gather_json(own).values():
            for shard, at, state in row:
                if shard in self._position.begun:
                    self._position.marks[shard] = (at, bytes.fromhex(state))

    def _list_tasks(self, items: dict[int, int], own: int, strides: tuple[int, ...]) -> Any:
        """Returns this rank's batch. A stream can only be read in order."""
        source = self._order.source
        streamed = isinstance(source, Streamed)
        batch = None if streamed else source.load(own, strides)
        for rank, item in items.items():
            if streamed and item == own:
                batch = copy_of(source.load(item, strides))
            if source.has(item):
                samples = source.samples(item, source.load(item, strides) if streamed else batch)
                seed = rng.derive(*self._order.opened, item)
                again = None if streamed else item
                self.tasks[rank] = Task(samples, seed, source.reloader(item), again)
        return batch
