"""The collectives and log lines of ``attach()`` itself."""

import sys
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch.distributed.distributed_c10d import AllgatherOptions, BroadcastOptions, _world

from papilio._api import _override, report
from papilio._group import roles
from papilio._options import log_level

Table = dict[int, list[float]]  # a row for each rank that took part, in rank order
_LARGEST_OF_MINER = 4 << 20  # bytes
_INTERNAL = 3  # ModeOverride::internal


def group_ranks(name: str) -> dict[int, int]:
    """The ranks of the named group by their global ranks. It is empty for the default group."""
    groups = list(_world.pg_group_ranks.items())
    return next((ranks for group, ranks in groups if _world.pg_names.get(group) == name), {})


def _global_ranks_note(name: str) -> str:
    """The same suffix as globalRanksNote() adds to the engine's log lines."""
    ranks = group_ranks(name)
    pairs = ", ".join(f"{local}={rank}" for rank, local in ranks.items() if local != rank)
    return f" [global ranks: {pairs}]" if pairs else ""


def say(backend: Any, text: str) -> None:
    if log_level() not in ("error", "off"):
        where = f"papilio[rank {backend.rank()}/{backend.size()} {backend._group_name}]"
        sys.stderr.write(f"{where} {text}{_global_ranks_note(backend._group_name)}\n")
        sys.stderr.flush()


def is_member(backend: Any) -> bool:
    return not (backend._alone or backend._left_behind)


def _gather(backend: Any, row: np.ndarray) -> dict[int, np.ndarray]:
    """The first element of ``row`` is the rank, which tells real rows from substitutes."""
    rows = np.empty((backend.size(), row.size), row.dtype)
    if is_member(backend):
        options = AllgatherOptions()
        options.asyncOp = False
        with _override(_INTERNAL):
            whole = torch.from_numpy(rows.reshape(-1))
            backend._allgather_base(whole, torch.from_numpy(row), options).wait()
    if not is_member(backend):
        return {backend.rank(): row[1:]}
    return {rank: theirs[1:] for rank, theirs in enumerate(rows) if theirs[0] == rank}


def gather(backend: Any, row: Sequence[float] = ()) -> Table:
    """Gives all members the same table. A rank that is not a member gets only its own row."""
    rows = _gather(backend, np.array([backend.rank(), *row], np.float64))
    return {rank: theirs.tolist() for rank, theirs in rows.items()}


def gather_bytes(backend: Any, data: bytes, limit: int = _LARGEST_OF_MINER) -> dict[int, bytes]:
    """A miner's data arrives empty if it is longer than ``limit`` and than every validator's."""
    table = gather(backend, [len(data)])
    largest = max(limit, *(size for (size,) in roles.trusted(backend, table).values()))
    sizes = {rank: int(size) if 0 <= size <= largest else 0 for rank, (size,) in table.items()}
    own = data[: sizes.get(backend.rank(), 0)].ljust(max(sizes.values()))
    rows = _gather(backend, np.frombuffer(bytearray([backend.rank()]) + own, np.uint8))
    sizes = dict.fromkeys(rows, 0) | sizes
    return {rank: theirs[: sizes[rank]].tobytes() for rank, theirs in rows.items()}


def broadcast(backend: Any, tensor: torch.Tensor, root: int) -> None:
    options = BroadcastOptions()
    options.rootRank = root
    with _override(_INTERNAL):
        backend.broadcast([tensor], options).wait()


def average(backend: Any, tensor: torch.Tensor, codec: str, clipping: Any = None) -> list:
    """Averages in place, and returns the chunks of the report."""
    with _override(_INTERNAL):
        work = backend._average(tensor, codec, clipping)
    work.wait()
    return report(work).chunks
