"""Who takes which batch in synchronous training. The rule is pure, so all members agree.

In each round, the members take the next batches in rank order, so the job's position in the data is
one number, whatever the number of members. Members whose batches differ take the data of a whole
step instead, and their gradients are weighted by its size.
"""

import itertools
import math
from collections.abc import Callable, Collection
from typing import NamedTuple

from papilio._backend.group.table import Table
from papilio._job.data.shard_rules import MOST_LANES
from papilio._state.records import Position

MINER_LEAD = 16  # times the largest step of a validator


class Task(NamedTuple):
    """A member's work in one iteration, which any other member can repeat."""

    samples: int
    seed: int  # of the global generators
    arguments: Callable[[], tuple]  # of the audit function, after the model
    item: int | None = None  # of a batch that ``Position.again`` can have dealt again


class Size(NamedTuple):
    """How a member loads its data."""

    batch: int  # items
    accumulate: int
    least: int  # items of a last batch
    lanes: int

    @property
    def step(self) -> int:
        return self.batch * self.accumulate


def limit_sizes(table: Table[Size]) -> dict[int, Size]:
    """A miner cannot claim a step that would skip much of the epoch."""
    largest = max(table.validators.values(), key=lambda one: one.step)

    def is_plausible(one: Size) -> bool:
        return min(one) >= 1 and one.step <= MINER_LEAD * largest.step and one.lanes <= MOST_LANES

    return {rank: one if is_plausible(one) else largest for rank, one in table.everyone.items()}


def workers(members: list[int], excluded: Collection[int]) -> list[int]:
    return [rank for rank in members if rank not in excluded] or members


def deal(
    position: Position, takers: list[int], miners: Collection[int], batch_size: int
) -> dict[int, int]:
    """Advances the position by one round. Returns the first item of each rank's batch."""
    # Clipping needs a validator's gradient, also in the last round of an epoch.
    takers = sorted(takers, key=lambda rank: rank in miners)
    again, position.again = position.again[: len(takers)], position.again[len(takers) :]
    fresh = [position.cursor + place * batch_size for place in range(len(takers) - len(again))]
    items = dict(zip(takers, again + fresh, strict=True))
    position.cursor += len(fresh) * batch_size
    return items


def deal_step(position: Position, sizes: dict[int, Size], last: bool) -> dict[int, int]:
    """Returns the first item of each rank's step. The position advances with the ``last`` batch."""
    starts = list(
        itertools.accumulate((one.step for one in sizes.values()), initial=position.cursor)
    )
    if last:
        position.cursor = starts[-1]
    return dict(zip(sizes, starts, strict=False))


def weight(rank: int, sizes: dict[int, Size], members: int) -> float:
    """The factor that turns the mean of the members' gradients into the mean over the samples."""
    return sizes[rank].step * members / sum(one.step for one in sizes.values())


def least_for_length(items: int, size: Size, ranks: int, own_batches: int) -> int:
    """The items that the last step needs, so that a loader which drops the rest of each rank's
    share has its own length of ``own_batches`` while all ``ranks`` are present."""
    rest = items - own_batches * size.batch * ranks
    return rest + 1 if size.least <= rest < size.batch * ranks else size.least


def batches_per_rank(items: int, size: Size, ranks: int) -> int:
    """In a whole epoch while all ``ranks`` are present, including placeholders."""
    steps = math.ceil((items - size.least + 1) / (size.step * ranks))
    return steps * size.accumulate


def is_extra_step(start: int, end: int, takers: int, ranks: int) -> bool:
    """Whether a step from item ``start`` to ``end``, which only ``takers`` of the ``ranks`` make,
    ends within the same step of a run with all ranks in which it has begun."""
    whole_step = (end - start) * ranks  # in units of 1 / takers
    return whole_step > 0 and start * takers // whole_step == end * takers // whole_step
