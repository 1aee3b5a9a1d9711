"""The memory in which a job keeps its snapshots. The launcher owns it, so it outlives the ranks.

It consists of anonymous files, which are empty until a rank uses them, and which the kernel frees
however the launcher ends.
"""

import os
import secrets
from typing import NamedTuple

from papilio import _environment, _native, _proc

VARIABLE = "PAPILIO_SNAPSHOT_MEMORY"
OWN_AREAS = 4  # of each rank; it uses more than two only while its neighbour falls behind
_NEIGHBOURS_AREAS = 2


class Grant(NamedTuple):
    """What a launcher tells one process."""

    rank: int
    size: int  # of the job
    nproc: int  # the ranks of each node
    start: int  # a random number for this start of the rank
    paths: list[str]


class Memory:
    """The launcher's side."""

    def __init__(self) -> None:
        self._descriptors: dict[int, list[int]] = {}  # by local rank

    def variables_for(self, rank: int, ranks: range, size: int) -> dict[str, str]:
        """``ranks`` are those of this node."""
        own = self._descriptors.setdefault(rank - ranks.start, [])
        while len(own) < OWN_AREAS + _NEIGHBOURS_AREAS:
            own.append(_native.keys().memfd_create("papilio-snapshot"))
        words = [rank, size, len(ranks), secrets.randbits(62), *map(_proc.path_of, own)]
        return {VARIABLE: " ".join(map(str, words))}

    def close(self) -> None:
        while self._descriptors:
            for descriptor in self._descriptors.popitem()[1]:
                os.close(descriptor)


def grant_for(rank: int, size: int) -> Grant | None:
    """None without a launcher that restarts, and for ranks that the script has started itself."""
    words = (_environment.text(VARIABLE) or "").split()
    if words[:2] != [str(rank), str(size)]:
        return None
    return Grant(rank, size, int(words[2]), int(words[3]), words[4:])
