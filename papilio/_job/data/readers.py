"""Which ranks get the same batch. The rules are pure, so all members agree.

The first rank of each group is its *reader*. The job deals data only to readers, and the other
ranks of a group load what their reader was dealt.
"""

import zlib
from collections.abc import Iterable, Mapping

from papilio._backend.group.layout import Layout

UNDECLARED = (
    "papilio: each replica of this job has several ranks, so job.batches() must know which of "
    'them need the same batch. Pass same=mesh["pp", "tp"] with the dimensions of pipeline, tensor '
    "and context parallelism, or same=[] if each rank reads its own data"
)


def context_needs_same(names: list[str]) -> str:
    return (
        f"papilio: the model's mesh has the dimension {names[0]!r}, whose ranks usually need the "
        f"same batch. Pass same=mesh[{names[0]!r}] to job.batches(), or same=[] if each rank reads "
        "its own data"
    )


class Readers:
    def __init__(self, layout: Layout, same: list[list[int]]) -> None:
        """``same`` divides all ranks into groups. If it is empty, each rank is a reader."""
        self._groups = sorted(map(sorted, same or [[rank] for rank in layout.replica_of]))
        self.of = {rank: group[0] for group in self._groups for rank in group}
        self.count = len(self._groups)
        self.share_batches = self.count < len(self.of)
        self.digest = zlib.crc32(repr(self._groups).encode())
        for group in self._groups:
            if not set(group) <= set(layout.replica_of[group[0]]):
                raise ValueError(
                    f"papilio: the ranks {group} in same= belong to different replicas, which "
                    "fail separately. Name only dimensions within a replica, and declare the "
                    "replicas with attach(replicas=...)"
                )
            if len(group) != len(self._groups[0]):
                raise ValueError(
                    f"papilio: the groups {self._groups[0]} and {group} in same= must have equal "
                    "sizes, or their samples would have different weights"
                )

    def among(self, ranks: Iterable[int]) -> list[int]:
        return [rank for rank in ranks if self.of[rank] == rank]

    def covered_by(self, ranks: Iterable[int], replica: list[int]) -> bool:
        """Whether these ranks include one of each group of the replica."""
        return {self.of[rank] for rank in ranks} >= set(self.among(replica))

    def dissenters(self, values: Mapping[int, object]) -> list[int]:
        """The ranks whose value differs from their reader's."""
        return [rank for rank, value in values.items() if values.get(self.of[rank], value) != value]
