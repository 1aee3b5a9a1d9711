"""The batches of a replay: the miner's samples in its steps, in batches that fit this validator."""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from papilio._diloco.rounds.dealer import step_seed
from papilio._diloco.rules import spans
from papilio._job.data.data import Indexed
from papilio._job.data.order import Order
from papilio._job.data.shard_rules import Place
from papilio._miners.rules.recipe import Recipe
from papilio._miners.rules.workload import LARGEST_STEP, is_exact


class Batch(NamedTuple):
    data: Any
    items: int  # 0 for a placeholder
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
    step: int  # items on each rank
    least: int = 1  # samples of a batch that the model accepts


def _ceil(a: int, b: int) -> int:
    return -(-a // b)


class _Steps:
    """How the items of each rank of the miner form steps and batches."""

    def __init__(self, recipe: Recipe, layout: Layout, drops_last: bool, unit: int) -> None:
        """A script that ``drops_last`` may need full batches of ``unit`` items."""
        self._least = unit if drops_last else min(layout.least, unit)
        self._layout = layout
        self._unit = unit
        self._batch = recipe.batch
        self.is_exact = is_exact(self._batch, unit, self._least)
        steps = itertools.zip_longest(*recipe.items, fillvalue=0)
        self.counts = [[max(count, 0) for count in step] for step in steps]  # by step and rank
        self.sizes = recipe.sizes

    def _pieces(self, items: list[int]) -> list[list[int]]:
        """Cuts one rank's step into the miner's batches, or else into nearly equal ones."""
        total = len(items)
        if self.is_exact:
            return [items[start : start + self._batch] for start in range(0, total, self._batch)]
        count = _ceil(total, self._unit)
        return [items[total * at // count : total * (at + 1) // count] for at in range(count)]

    def _shares(self, batches: int) -> Iterator[tuple[int, float, float, bool]]:
        """Yields this rank's indices among a step's batches, with the last fields of ``Batch``."""
        layout = self._layout
        of_script = layout.ranks * layout.accumulate
        count = of_script * _ceil(max(batches, 1), of_script)
        joins = count / of_script
        for index in range(layout.own, count, layout.ranks):
            weight = count / batches / joins if index < batches else 0.0
            yield index, weight, joins, index + layout.ranks >= count


class UnitData(_Steps):
    def __init__(
        self, order: Order, size: int, parts: Sequence[spans.Spans], recipe: Recipe, layout: Layout
    ) -> None:
        self._order = order
        source = order.source
        if not order.items_are_samples:
            recipe = recipe._replace(batch=1)
        super().__init__(recipe, layout, source.least > 1, source.unit)
        units = (spans.units([(a * size, b * size) for a, b in part]) for part in parts)
        self._ranks = [[item for item in items if source.has(item, 1)] for items in units]
        self.claimed = sum(map(len, self._ranks))

    def has_false_end(self) -> bool:
        return False

    def _trained(self, rank: int) -> Iterator[int]:
        """With ``drop_last``, a miner leaves out the last items of the epoch."""
        items = self._ranks[rank]
        count = sum(step[rank] for step in self.counts)
        left_out = set(sorted(items)[count:])
        return (item for item in items if item not in left_out)

    def batches(self) -> Iterator[Batch]:
        source = self._order.source
        ranks = [self._trained(rank) for rank in range(len(self._ranks))]
        plan = []
        for counts in self.counts:
            parts = [list(itertools.islice(*pair)) for pair in zip(ranks, counts, strict=True)]
            step = [batch for items in parts for batch in self._pieces(items)]
            shares = self._shares(len(step))
            plan += [(step[index] if index < len(step) else [], rest) for index, *rest in shares]
        least = self._least
        lists = [(items * least)[: max(least, len(items))] for items, _ in plan if items]
        if isinstance(source, Indexed):
            loaded = source.load_lists(lists)
        else:
            loaded = (source.load(items[0], (1,)) for items in lists)
        for items, (weight, joins, ends_step) in plan:
            data = next(loaded) if items else source.placeholder()
            seed = step_seed(self._order, *items[:1])
            yield Batch(data, len(items), seed, weight, joins, bool(ends_step))


_Loaded = tuple[Any, int, int]  # the first fields of a Batch


class ShardData(_Steps):
    def __init__(
        self, order: Order, parts: Sequence[Sequence[Sequence[int]]], recipe: Recipe, layout: Layout
    ) -> None:
        """Each part has ranges: a shard, and the samples from which and up to which it was read."""
        assert order.reader is not None
        self._order = order
        self._shards = shards = order.reader.shards
        self._parts = parts
        self._placeholder = order.reader.placeholder
        if not shards.is_batched:
            recipe = recipe._replace(batch=1)
        super().__init__(recipe, layout, shards.drops_last, shards.unit)
        self._size = (self._batch if self.is_exact else shards.unit) * shards.is_batched
        self.claimed = sum(stop - start for _, start, stop, *_ in itertools.chain(*parts))
        # With drop_last, an honest miner leaves less than one of its batches of each shard.
        largest = min(max(recipe.batch, shards.unit), LARGEST_STEP * layout.step * layout.ranks)
        self._left = largest - 1 if shards.drops_last else 0

    def has_false_end(self) -> bool:
        """Whether a shard goes on that the miner has reported as ended."""
        for shard, _, stop, ended in itertools.chain(*self._parts):
            rest = self._shards.read(shard, Place(stop)) if ended else iter(())
            if any(read.place.done - stop > self._left for read in rest):
                return True
        return False

    def _read(self, ranges: Sequence[Sequence[int]]) -> Iterator[_Loaded]:
        shards = self._shards
        for shard, start, stop, *_ in ranges:
            for read in shards.read(shard, Place(start), self._size) if start < stop else ():
                items = read.samples if shards.is_batched else 1
                yield read.batch, items, step_seed(self._order, shard, read.place.done)
                if read.place.done >= stop:
                    break

    def batches(self) -> Iterator[Batch]:
        ranks = [self._read(part) for part in self._parts]
        missing = [0] * len(ranks)  # items of the steps so far
        for counts in self.counts:
            step = []
            for rank, count in enumerate(counts):
                missing[rank] += count
                while missing[rank] > 0 and (loaded := next(ranks[rank], None)):
                    missing[rank] -= loaded[1]
                    if loaded[1] >= self._least:
                        step.append(loaded)
            for index, weight, joins, ends_step in self._shares(len(step)):
                loaded = step[index] if index < len(step) else (self._placeholder(), 0, 0)
                yield Batch(*loaded, weight, joins, ends_step)
