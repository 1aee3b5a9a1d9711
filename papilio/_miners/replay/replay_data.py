"""The batches of a replay: the miner's samples in its steps, in batches that fit this validator."""

import itertools
import random
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from papilio._diloco.rounds.dealer import step_seed
from papilio._diloco.rules import spans
from papilio._job.data.data import Indexed
from papilio._job.data.order import Order
from papilio._job.data.shard_rules import Place
from papilio._miners.replay.replayable import MOST_PIECES
from papilio._miners.rules.recipe import Recipe

_MOST_STEPS = 64  # times `every`, beyond which a claim on a shard is not read
_LARGEST_BATCH = 64  # of a miner, in batches of this validator


class Batch(NamedTuple):
    data: Any
    samples: int  # 0 for a placeholder
    seed: int
    weight: float  # of its gradient
    joins: float  # the optimizer steps of this script that should make up the miner's step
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


def _chunks(items: list[int], size: int) -> list[list[int]]:
    return [items[start : start + size] for start in range(0, len(items), size)]


def spare_units(every: int) -> spans.Spans:
    """Of a stream, which a validator keeps as the other batches of its audits."""
    return [(0, 2 * every + 16)]


class _Cut:
    """How the items of each rank of the miner form steps and batches. It bounds all claims."""

    def __init__(self, recipe: Recipe, steps: int, items: int, least: int, unit: int) -> None:
        """This validator's batches may have from ``least`` to ``unit`` items."""
        smallest = _ceil(unit, MOST_PIECES)
        batch = recipe.batch if recipe.batch > 0 else unit
        declared = batch * max(recipe.accumulate, 1)
        # A script may accumulate by itself. A few steps may be missing because of a GradScaler.
        self._undeclared = max(1, int(items / declared / max(steps, 1) + 0.25))
        self.step = max(smallest, min(declared * self._undeclared, items))
        self.is_exact = max(least, smallest) <= batch <= unit
        self.batch = batch if self.is_exact else _ceil(self.step, _ceil(self.step, unit))

    def shares(self, batches: int, layout: Layout) -> Iterator[tuple[int, float, float, bool]]:
        """Yields this rank's indices among a step's batches, with the last fields of ``Batch``."""
        count = layout.batches * _ceil(batches, layout.batches)
        joins = max(1, count / layout.batches / self._undeclared)
        for index in range(layout.own, count, layout.ranks):
            weight = count / batches / joins if index < batches else 0.0
            yield index, weight, joins, index + layout.ranks >= count


class UnitData:
    def __init__(
        self,
        order: Order,
        size: int,
        parts: Sequence[spans.Spans],
        recipe: Recipe,
        steps: int,
        layout: Layout,
    ) -> None:
        self._order = order
        self._size = size
        self._layout = layout
        source = order.source
        # A script may need full batches if it drops the last one, and BatchNorm needs two samples.
        self._least = max(source.least, min(2, source.unit))
        ranks = [spans.units([(a * size, b * size) for a, b in part]) for part in parts]
        longest = max(map(len, ranks), default=0)
        if not order.items_are_samples:
            recipe = recipe._replace(batch=1)
        self.cut = cut = _Cut(recipe, steps, longest, self._least, source.unit)
        self._steps = []
        for step in itertools.zip_longest(*(_chunks(items, cut.step) for items in ranks)):
            batches = (batch for items in step if items for batch in _chunks(items, cut.batch))
            existing = ([item for item in batch if source.has(item, 1)] for batch in batches)
            if kept := list(filter(None, existing)):
                self._steps.append(kept)
        self.steps = len(self._steps)

    def claimed(self, salt: int) -> Iterator[Batch]:
        """A ``salt`` changes the random numbers, and which samples of a step share a batch."""
        steps = self._steps
        if salt:
            pools = [list(itertools.chain(*step)) for step in steps]
            mixed = (random.Random(salt).sample(pool, len(pool)) for pool in pools)
            steps = [_chunks(items, self.cut.batch) for items in mixed]
        return self._batches(steps, salt)

    def others(self, steps: int, secret: random.Random) -> Iterator[Batch]:
        source = self._order.source
        claimed = {item for step in self._steps for batch in step for item in batch}
        if isinstance(source, Indexed):
            spare = secret.sample(range(source.drawn), min(source.drawn, 2 * len(claimed)))
        else:
            stop = spare_units(self._layout.every)[0][1] * self._size
            spare = [item for item in range(stop) if source.has(item)]
            secret.shuffle(spare)
        items = itertools.cycle([item for item in spare if item not in claimed] or spare)
        shapes = self._steps[:steps]
        return self._batches([[[next(items) for _ in batch] for batch in step] for step in shapes])

    def _batches(self, steps: list[list[list[int]]], salt: int = 0) -> Iterator[Batch]:
        source = self._order.source
        plan = [
            (step[share[0]] if share[0] < len(step) else [], share[1:])
            for step in steps
            for share in self.cut.shares(len(step), self._layout)
        ]
        least = self._least
        lists = [(items * least)[: max(least, len(items))] for items, _ in plan if items]
        if isinstance(source, Indexed):
            loaded = source.load_lists(lists, salt)
        else:
            loaded = (source.load(items[0], (1,)) for items in lists)
        for items, share in plan:
            data = next(loaded) if items else source.placeholder()
            samples = len(items) if source.unit > 1 or not items else source.samples(items[0], data)
            yield Batch(data, samples, step_seed(self._order, *items[:1]) + salt, *share)

    def placeholder(self) -> Any:
        return self._order.source.placeholder()


_Loaded = Iterator[tuple[Any, int, int]]  # the first fields of a Batch


class ShardData:
    def __init__(
        self,
        order: Order,
        parts: Sequence[Sequence[Sequence[int]]],
        recipe: Recipe,
        steps: int,
        layout: Layout,
    ) -> None:
        """Each part has ranges: a shard, and the samples from which and up to which it was read."""
        assert order.reader is not None
        self._order = order
        self._shards = shards = order.reader.shards
        self._parts = parts
        self._layout = layout
        self.placeholder = order.reader.placeholder
        longest = max(
            (sum(stop - start for _, start, stop, *_ in part) for part in parts), default=0
        )
        self._most = _MOST_STEPS * layout.every * shards.unit * layout.batches  # samples
        longest = min(longest, self._most)
        if not shards.is_batched:
            recipe = recipe._replace(batch=1)
        self.cut = _Cut(recipe, steps, longest, shards.least, shards.unit)
        self._size = max(self.cut.batch, shards.least) if shards.is_batched else 0
        self.steps = _ceil(longest, self.cut.step)
        # With drop_last, an honest miner leaves less than one of its batches of each shard.
        largest = min(max(recipe.batch, shards.unit), _LARGEST_BATCH * shards.unit)
        self._left = largest - 1 if shards.drops_last else 0

    def has_false_end(self) -> bool:
        """Whether a shard goes on that the miner has reported as ended."""
        for shard, _, stop, ended in itertools.chain(*self._parts):
            rest = self._shards.read(shard, Place(stop)) if ended else iter(())
            if any(read.place.done - stop > self._left for read in rest):
                return True
        return False

    def _read(self, ranges: Sequence[Sequence[int]], salt: int) -> _Loaded:
        for shard, start, stop, *_ in ranges:
            for read in (
                self._shards.read(shard, Place(start), self._size, salt) if start < stop else ()
            ):
                if read.samples >= self._shards.least:
                    seed = step_seed(self._order, shard, read.place.done) + salt
                    yield read.batch, read.samples, seed
                if read.place.done >= stop:
                    break

    def claimed(self, salt: int) -> Iterator[Batch]:
        return self._batches([self._read(part, salt) for part in self._parts], self._most)

    def others(self, steps: int, secret: random.Random) -> Iterator[Batch]:
        claimed = {shard for part in self._parts for shard, *_ in part}
        shards = [shard for shard in range(self._shards.count) if shard not in claimed] or [
            *claimed
        ]
        secret.shuffle(shards)
        loaded = self._read([(shard, 0, self._most) for shard in shards], 0)
        return self._batches([loaded] * len(self._parts), min(steps, self.steps))

    def _batches(self, ranks: list[_Loaded], steps: int) -> Iterator[Batch]:
        count = _ceil(self.cut.step, self._size or 1)
        for _ in range(min(steps, _ceil(self._most, self.cut.step * len(ranks) or 1))):
            if not (step := [batch for rank in ranks for batch in itertools.islice(rank, count)]):
                return
            for share in self.cut.shares(len(step), self._layout):
                loaded = step[share[0]] if share[0] < len(step) else (self.placeholder(), 0, 0)
                yield Batch(*loaded, *share[1:])
