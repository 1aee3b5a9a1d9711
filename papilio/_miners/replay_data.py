"""The batches of a replay: the miner's samples in its steps, in batches that fit this validator."""

import itertools
import random
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from papilio._diloco import spans
from papilio._replication.data import Indexed
from papilio._replication.order import Order
from papilio._replication.shard_rules import Place
from papilio._replication.shards import Read, Reader

_SMALLEST_STEP = 8  # a replay makes at most so many steps for the samples of one own step
_MOST_STEPS = 64  # times `every`, beyond which a claim on a shard is not read


class Batch(NamedTuple):
    data: Any
    samples: int  # 0 for a placeholder
    ends_step: bool  # of the miner


class Layout(NamedTuple):
    """Of this validator, whose host's ranks share each step."""

    own: int  # this rank's place among them
    ranks: int
    accumulate: int
    every: int

    @property
    def batches(self) -> int:
        return self.ranks * self.accumulate


def _ceil(a: int, b: int) -> int:
    return -(-a // b)


def _steps_for(claimed: int, items: int, unit: int, layout: Layout) -> int:
    return max(1, min(claimed, items, _ceil(_SMALLEST_STEP * items, unit * layout.batches)))


def spare_units(every: int) -> spans.Spans:
    """Of a stream, which a validator keeps as the other batches of its audits."""
    return [(0, 2 * every + 16)]


class UnitData:
    def __init__(
        self, order: Order, size: int, parts: Sequence[spans.Spans], steps: int, layout: Layout
    ) -> None:
        self._source, self._size, self._layout = order.source, size, layout
        source = order.source
        ranges = [[(start * size, stop * size) for start, stop in some] for some in parts]
        items = [[one for one in spans.units(some) if source.has(one, 1)] for some in ranges]
        steps = _steps_for(steps, sum(map(len, items)), source.unit, layout)
        chunks = [(some, _ceil(len(some), steps)) for some in items]
        each = (
            [one for some, n in chunks for one in some[s * n : (s + 1) * n]] for s in range(steps)
        )
        self._steps = [some for some in each if some]
        self.steps = len(self._steps)

    def claimed(self) -> Iterator[Batch]:
        return self._batches(self._steps)

    def others(self, steps: int, secret: random.Random) -> Iterator[Batch]:
        source, shapes = self._source, self._steps[:steps]
        claimed = {item for some in self._steps for item in some}
        if isinstance(source, Indexed):
            count = min(source.drawn, len(claimed) + sum(map(len, shapes)))
            spare = secret.sample(range(source.drawn), count)
        else:
            stop = spare_units(self._layout.every)[0][1] * self._size
            spare = [item for item in range(stop) if source.has(item)]
            secret.shuffle(spare)
        items = itertools.cycle([item for item in spare if item not in claimed] or spare)
        return self._batches([list(itertools.islice(items, len(some))) for some in shapes])

    def _batches(self, steps: list[list[int]]) -> Iterator[Batch]:
        source, layout, plan = self._source, self._layout, []
        for items in steps:
            count = layout.batches * _ceil(len(items), source.unit * layout.batches)
            size = _ceil(len(items), count)
            own = range(layout.own, count, layout.ranks)
            plan += [(items[at * size : (at + 1) * size], at == own[-1]) for at in own]
        if isinstance(source, Indexed):
            # A script may need full batches if it drops the last one, and BatchNorm needs two.
            least = max(source.least, min(2, source.unit))
            lists = [(some * least)[: max(least, len(some))] for some, _ in plan if some]
            loaded = source.load_lists(lists)
        else:
            loaded = (source.load(some[0], (1,)) for some, _ in plan if some)
        for some, ends in plan:
            data = next(loaded) if some else source.placeholder()
            samples = len(some) if source.unit > 1 or not some else source.samples(some[0], data)
            yield Batch(data, samples, ends)

    def placeholder(self) -> Any:
        return self._source.placeholder()


class ShardData:
    def __init__(
        self, reader: Reader, parts: Sequence[Sequence[Sequence[int]]], steps: int, layout: Layout
    ) -> None:
        """Each part has ranges: a shard, and the samples from which and up to which it was read."""
        self._reader, self._shards, self._parts, self._layout = reader, reader.shards, parts, layout
        unit = self._shards.unit
        total = sum(stop - start for some in parts for _, start, stop, *_ in some)
        total = max(1, min(total, _MOST_STEPS * layout.every * unit * layout.batches))
        self.steps = _steps_for(steps, total, unit, layout)
        step = _ceil(total, self.steps)
        self._count = layout.batches * _ceil(step, unit * layout.batches)  # batches of a step
        self._size = max(_ceil(step, self._count), self._shards.least)

    def _range(self, shard: int, start: int, stop: int, *_: int) -> Iterator[Read]:
        size = self._size if self._shards.is_batched else 0
        for read in self._shards.read(shard, Place(start), size) if start < stop else ():
            yield read
            if read.place.done >= stop:
                return

    def claimed(self) -> Iterator[Batch]:
        lanes = [itertools.chain(*(self._range(*one) for one in some)) for some in self._parts]
        reads = (one for turn in itertools.zip_longest(*lanes) for one in turn if one)
        return self._batches(reads, self.steps)

    def others(self, steps: int, secret: random.Random) -> Iterator[Batch]:
        claimed = {one[0] for some in self._parts for one in some}
        shards = [one for one in range(self._shards.count) if one not in claimed] or [*claimed]
        secret.shuffle(shards)
        reads = (read for shard in shards for read in self._range(shard, 0, 1 << 62))
        return self._batches(reads, min(steps, self.steps))

    def _batches(self, reads: Iterator[Read], steps: int) -> Iterator[Batch]:
        own = range(self._layout.own, self._count, self._layout.ranks)
        for _ in range(steps):
            if not (some := list(itertools.islice(reads, self._count))):
                return
            for at in own:
                data, samples = some[at][:2] if at < len(some) else (self.placeholder(), 0)
                yield Batch(data, samples, at == own[-1])

    def placeholder(self) -> Any:
        return self._reader.placeholder()
