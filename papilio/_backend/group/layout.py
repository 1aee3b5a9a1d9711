"""Which ranks form a replica of the model. Without sharding, each rank is a replica."""

from collections.abc import Iterable, Mapping
from typing import TypeVar

_Row = TypeVar("_Row")


class Layout:
    def __init__(self, replicas: list[list[int]]) -> None:
        """Each replica lists its ranks in the order of their positions."""
        self.replicas = replicas
        self.counterparts = [list(ranks) for ranks in zip(*replicas, strict=True)]  # by position
        self.sharded = len(self.counterparts) > 1
        self.is_one_replica = self.sharded and len(replicas) == 1  # of several ranks
        self.replica_of = {rank: replica for replica in replicas for rank in replica}

    def position_of(self, rank: int) -> int:
        return self.replica_of[rank].index(rank)

    def counterparts_of(self, rank: int) -> list[int]:
        """The ranks at the position of this one, including itself."""
        return self.counterparts[self.position_of(rank)]

    def complete(self, ranks: Iterable[int]) -> list[int]:
        """Those of the ranks whose whole replica is among them."""
        return sorted(self.replica_of.keys() - self.expand(self.replica_of.keys() - set(ranks)))

    def expand(self, ranks: Iterable[int]) -> set[int]:
        """All ranks of the replicas that these ranks belong to."""
        return {other for rank in ranks for other in self.replica_of[rank]}

    def by_replica(self, table: Mapping[int, _Row]) -> dict[int, list[_Row]]:
        """The rows of each complete replica, under its first rank."""
        return {
            replica[0]: [table[rank] for rank in replica]
            for replica in self.replicas
            if all(rank in table for rank in replica)
        }
