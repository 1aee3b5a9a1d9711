"""How far the job is in each shard of a stream, and who reads which one. The rules are pure.

Shards are numbered in the order of the epoch. The position's ``cursor`` is the first one that has
never been begun, and ``begun`` has the samples that have counted of each unfinished earlier one.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from papilio._state.records import Mark, Position

MOST_LANES = 8  # shards that a member reads in turn
_DEADLY = 2  # readers that were lost at the same place
_IMPASSABLE = 4  # such readers; a stream is also read where its samples are skipped
ENDLESS = 1 << 50  # an end that is not known yet


class Place(NamedTuple):
    """Where a reader is in a shard."""

    done: int  # samples
    ended: bool = False
    mark: Mark | None = None


Places = dict[int, Place]  # by shard


def remain(position: Position) -> bool:
    return bool(position.begun) or position.cursor < position.shards


def place_in(position: Position, shard: int) -> Place:
    done, mark = position.begun.get(shard, 0), position.marks.get(shard)
    return Place(done, False, mark if mark and mark[0] <= done else None)


def _begin(position: Position, shard: int) -> None:
    position.begun |= dict.fromkeys(range(position.cursor, shard + 1), 0)
    position.cursor = max(position.cursor, shard + 1)


def commit(position: Position, shard: int, place: Place) -> None:
    """The work up to that place has counted."""
    _begin(position, shard)
    if place.ended:
        for table in (position.begun, position.marks, position.holders, position.deaths):
            table.pop(shard, None)
        return
    position.begun[shard] = max(position.begun[shard], place.done)
    if place.mark:
        position.marks[shard] = place.mark


def release(position: Position, ranks: Collection[int]) -> None:
    """These readers leave of their own accord, so their shards have not cost them."""
    holders = position.holders.items()
    position.holders = {shard: rank for shard, rank in holders if rank not in ranks}


def skip_deadly(position: Position, members: Collection[int], step: int) -> dict[int, range]:
    """Passes over the next ``step`` samples of a shard if it has cost two readers there. Returns
    those samples by shard. Call it before ``assign()``.

    ``position.deaths`` has the place and the number of lost readers. That number outlasts a skip,
    because a reader may have died of the batch that it had loaded in advance.
    """
    skipped = {}
    for shard in [shard for shard, rank in position.holders.items() if rank not in members]:
        del position.holders[shard]
        done = position.begun[shard]
        place, count = position.deaths.get(shard, (done, 0))
        count = count + 1 if place == done else 1
        if count >= _IMPASSABLE:
            skipped[shard] = range(done, ENDLESS)
            commit(position, shard, Place(done, ended=True))
            continue
        if count >= _DEADLY:
            skipped[shard] = range(done, done + step)
            position.begun[shard] = done + step
        position.deaths[shard] = [position.begun[shard], count]
    return skipped


def assign(position: Position, lanes: Mapping[int, int]) -> bool:
    """Gives each member up to that many shards. Returns whether any member got a new one."""
    holders = position.holders = {s: rank for s, rank in position.holders.items() if rank in lanes}
    before = len(holders)
    for lane in range(max(lanes.values())):
        for rank, most in lanes.items():
            if list(holders.values()).count(rank) <= lane < most:
                shard = min(position.begun.keys() - holders.keys(), default=position.cursor)
                if shard < position.shards:
                    _begin(position, shard)
                    holders[shard] = rank
    return len(holders) > before
