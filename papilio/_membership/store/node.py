"""What the launcher's environment says about this rank of a job on several nodes."""

import dataclasses
import hashlib
import os
import sys
from collections.abc import Sequence

import torch.distributed as dist

from papilio._options import log


def digest(command: Sequence[str]) -> str:
    return hashlib.sha256(os.fsencode("\0".join(command))).hexdigest()[:12]


def root_of(store: dist.Store) -> dist.Store:
    """Returns the store without the prefixes that torch adds for a group."""
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return store


def address_of(store: dist.Store) -> tuple[str, int] | None:
    root = root_of(store)
    return (root.host, root.port) if isinstance(root, dist.TCPStore) else None


def torchrun_restarts() -> bool:
    """Whether several torchrun agents run this job, each of which restarts all of its ranks."""
    several = os.environ.get("GROUP_WORLD_SIZE", "1") != "1"
    restarts = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
    torchrun = "TORCHELASTIC_RUN_ID" in os.environ and "PAPILIO_LAUNCH" not in os.environ
    return torchrun and several and restarts


@dataclasses.dataclass(frozen=True)
class Node:
    store: tuple[str, int]
    rank: int
    world_size: int
    index: int
    count: int
    ranks: range  # of this node
    run_id: str
    launch: str  # the job's description under `papilio run`; empty under torchrun
    command: str

    @classmethod
    def of(cls, store: dist.Store, rank: int, size: int) -> "Node | None":
        """Returns None unless the group spans several nodes and meets at their launcher's store."""
        get, address = os.environ.get, address_of(store)
        if (
            address is None
            or get("GROUP_WORLD_SIZE", "1") == "1"
            or get("TORCHELASTIC_RUN_ID") is None
            or get("TORCHELASTIC_USE_AGENT_STORE") != "True"
            or (get("MASTER_PORT"), get("WORLD_SIZE")) != (str(address[1]), str(size))
        ):
            return None
        first = rank - int(get("LOCAL_RANK", "0"))
        return cls(
            store=address,
            rank=rank,
            world_size=size,
            index=int(get("GROUP_RANK", "0")),
            count=int(get("GROUP_WORLD_SIZE", "1")),
            ranks=range(first, first + int(get("LOCAL_WORLD_SIZE", "1"))),
            run_id=get("TORCHELASTIC_RUN_ID", ""),
            launch=get("PAPILIO_LAUNCH", ""),
            command=digest(sys.argv),
        )

    def say(self, text: str) -> None:
        log(f"papilio: rank {self.rank} {text}")
