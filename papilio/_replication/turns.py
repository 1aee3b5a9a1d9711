"""Who takes which batch in synchronous training. The rule is pure, so all members agree.

In each round, the members take the next batches in rank order, so the job's position in the data is
one number, whatever the number of members.
"""

from collections.abc import Callable, Collection
from typing import NamedTuple

from papilio._state.records import Position


class Task(NamedTuple):
    """A member's work in one iteration, which any other member can repeat."""

    samples: int
    seed: int  # of the global generators
    arguments: Callable[[], tuple]  # of the audit function, after the model
    item: int | None = None  # of a batch that ``Position.again`` can have dealt again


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
    position.rounds += 1
    return items
