"""Whose state prevails, and who sends it to whom. The rules are pure, so all members agree."""

import collections
import enum
import statistics
from collections.abc import Collection, Hashable, Mapping
from typing import NamedTuple, TypeVar

from papilio._backend.group.layout import Layout
from papilio._backend.group.table import Table

LACKS = -1  # instead of a digest
MOST_DONORS = 3
_Value = TypeVar("_Value", bound=Hashable)


class Doubt(enum.IntEnum):
    """A rank's state prevails only if no counterpart's is less doubtful."""

    NONE = 0
    SUSPECT = 1  # its gradient has just spoiled a step
    NOT_FINITE = 2


class Transfer(NamedTuple):
    """Among the ranks that hold one shard."""

    digest: int
    donors: list[int]
    receivers: list[int]
    rivals: list[int]  # in a tie, the ranks with one of the most common states


def rivals(values: Mapping[int, _Value]) -> list[int]:
    """The ranks that have one of the most common values, if there are several such values."""
    modes = statistics.multimode(values.values())
    return [rank for rank, value in values.items() if value in modes and len(modes) > 1]


def prevailing(values: Mapping[int, _Value], returned: Collection[int]) -> _Value:
    """The most common value. A tie goes to a rank that never left, and then to the lowest one."""
    counts = collections.Counter(values.values())
    return values[min(values, key=lambda rank: (-counts[values[rank]], rank in returned, rank))]


def plan(
    digests: Table[int],
    layout: Layout,
    returned: Collection[int],
    doubts: Mapping[int, int] | None = None,
) -> list[Transfer] | None:
    """Returns a transfer for each shard, or None if no validator holds one of the shards."""
    transfers = []
    for ranks in layout.counterparts:
        theirs = {rank: digests.everyone[rank] for rank in ranks if rank in digests.everyone}
        votes = {r: one for r, one in theirs.items() if one != LACKS and r not in digests.miners}
        if not votes:
            return None
        if doubts:
            least = min(doubts[rank] for rank in votes)
            votes = {rank: digest for rank, digest in votes.items() if doubts[rank] == least}
        common = prevailing(votes, returned)
        donors = sorted((r for r in votes if votes[r] == common), key=lambda r: r in returned)
        receivers = [rank for rank in theirs if theirs[rank] != common]
        transfers.append(Transfer(common, donors[:MOST_DONORS], receivers, rivals(votes)))
    return transfers


def busiest(
    ranks: Collection[int],
    work: Mapping[int, float],
    excluded: Collection[int],
    returned: Collection[int],
) -> int:
    """A tie goes to a rank that never left, and then to the lowest one."""
    return min(ranks, key=lambda r: (r in excluded, -work.get(r, 0), r in returned, r))
