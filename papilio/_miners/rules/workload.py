"""How much work an update may hold, so that no miner sets the cost or the tolerance of its audit.

The rules are pure. Sizes are in steps of a validator with all of its ranks.
"""

import math
from typing import NamedTuple

LARGEST_STEP = 8  # in larger ones, a part of the samples gives almost the same gradient
MOST_PIECES = 8  # a replay makes at most so many batches of the samples that fit into one
_ROUNDS = 4
_SHORTEST_ROUND = 16  # steps
LONGEST_STRIDE = 128  # steps of a miner, until its data ends at a border of the units again
_YOUNG_ROUNDS = 4
_YOUNG_STEPS = 30
_SLACK = 1.25  # a validator knows only the mean size of its steps


def most_steps(round_steps: int) -> int:
    """Of an update with steps of the validator's size. One with larger steps has fewer."""
    return _ROUNDS * max(round_steps, _SHORTEST_ROUND)


def is_young(round: int, step: int) -> bool:
    """Whether an update that begins at this point of the job has only the least steps. The first
    steps from random weights magnify rounding errors, so a longer one could fail its audit."""
    return round < _YOUNG_ROUNDS and step < _YOUNG_STEPS


def is_too_large(steps: int, size: float, most: int) -> bool:
    """A miner ends an update only after a whole unit, which may take it beyond ``most`` steps."""
    return steps > most + LONGEST_STRIDE or size > _SLACK * min(most, steps * LARGEST_STEP)


class Batching(NamedTuple):
    """Of one member."""

    batch: int
    accumulate: int
    ranks: int

    @property
    def step(self) -> int:
        return self.batch * self.accumulate * self.ranks


class Needs(NamedTuple):
    """What a script's batches require of a replay."""

    least: int  # samples of a validator's batch
    is_whole: bool  # a batch has random numbers, which pieces of it would not repeat
    is_exact: bool  # neither may several batches be joined


def is_exact(batch: int, theirs: int, least: int) -> bool:
    """Whether a validator with batches of ``theirs`` samples replays these batches unchanged."""
    return max(least, theirs / MOST_PIECES) <= batch <= theirs


def fitting_batch(own: Batching, theirs: Batching, needs: Needs) -> int:
    """Returns the largest batch size up to its own with which a miner can be audited, or 0."""

    def fits(batch: int) -> bool:
        step = batch * own.accumulate
        unit = theirs.batch * theirs.accumulate
        if step * own.ranks > LARGEST_STEP * theirs.step:
            return False
        if math.lcm(step, unit) > LONGEST_STRIDE * step:
            return False
        if batch > theirs.batch:
            return not needs.is_whole and batch % theirs.batch == 0
        if is_exact(batch, theirs.batch, needs.least):
            return True
        # A replay fills a batch by repeating its samples, and must repeat all equally often.
        fills = step % needs.least == 0 or needs.least % step == 0
        return fills and not needs.is_exact

    largest = min(own.batch, LARGEST_STEP * theirs.step)
    return next(filter(fits, range(largest, 0, -1)), 0)
