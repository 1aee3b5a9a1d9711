"""Who is alive: ``leader()`` and ``live_group()``."""

import collections
import zlib
from collections.abc import Iterable
from typing import Any

import torch.distributed as dist
from torch.distributed.distributed_c10d import _register_process_group, _world

from papilio._api import _backend
from papilio._discovery import discovery
from papilio._group import exchange, roles

DESCRIPTION = "papilio_live"
busy_limits: dict[int, float] = {}  # of the attached groups, by the number of the backend
memberships: dict[int, Any] = {}  # the same
_groups: dict[int, list[dist.ProcessGroup]] = collections.defaultdict(list)  # newest last


def _is_member(backend: Any) -> bool:
    membership = memberships.get(backend._number)
    return membership.joined if membership else exchange.is_member(backend)


def _in_complete_replicas(backend: Any, ranks: Iterable[int]) -> list[int]:
    membership = memberships.get(backend._number)
    return membership.layout.complete(ranks) if membership else list(ranks)


def leader(group=None) -> int:
    """Returns the lowest live rank of the group. Use it instead of rank 0 for saving and logging.

    This is not a collective, so for some milliseconds after a death, ranks may still name the dead
    rank. A slow leader remains the leader until it is evicted. A restarted or evicted rank names
    another rank until it has rejoined. A miner is never the leader of a group with validators.
    """
    backend = _backend(group)
    view = backend._membership()
    ranks = set(range(backend.size()))
    if not _is_member(backend):
        ranks = set(_in_complete_replicas(backend, ranks - {backend.rank()}))
        view = discovery.connect(backend, backend._store).newest_view() or view | {"absent": []}
    else:
        gone = ("dead", "left", "suspect")
        ranks -= {peer["rank"] for peer in backend._peers() if peer["state"] in gone}
    return min(ranks - set(view["absent"]) - roles.miners_in(view), default=backend.rank())


def live_group(group: dist.ProcessGroup | None = None) -> dist.ProcessGroup:
    """Returns a process group of the current members, with the ranks 0 to k - 1.

    Use it where a substitute for an absent rank would be wrong: in evaluation, in contrastive
    losses, and as ``process_group`` of ``torch.distributed.checkpoint.save``. This is a collective,
    so all ranks must call it. Call it again for each use; it returns the same group until the
    members change. A rank that is not a member gets a group of its own.
    """
    backend = _backend(group)
    made = _groups[backend._number]
    _is_member(backend)  # leaves the job if the previous live group has evicted this rank
    usable = made and made[-1] in _world.pg_map and not _backend(made[-1])._left_behind
    newest = int(made[-1].group_name.rpartition("-")[2]) if made else 0
    table = exchange.gather(backend, [newest, bool(usable)])
    ranks = _in_complete_replicas(backend, table)
    ranks = ranks if backend.rank() in ranks else [backend.rank()]
    table = {rank: table[rank] for rank in ranks}
    if all(row == [newest, True] for row in table.values()) and made[-1].size() == len(ranks):
        return made[-1]
    # The previous group stays open, because an asynchronous save may still use it.
    discard(backend, keep=1)
    made.append(_register(_open(backend, table), group or dist.group.WORLD, ranks))
    return made[-1]


def _open(backend: Any, table: exchange.Table) -> Any:
    view, ranks = backend._membership(), list(table)
    view["records"][backend.rank()] = backend._record
    records = [view["records"][rank] for rank in ranks]
    salt = 0 if exchange.is_member(backend) else backend._generation + 1
    identity = zlib.crc32(repr((records, table, salt)).encode(), view["id"])
    busy_limit = busy_limits.get(backend._number)
    view |= {
        "id": identity,
        "view": 1,
        "step": int(busy_limit is not None),  # lets the group evict a rank that freezes right now
        "records": records,
        "absent": [],
        "fresh": [],
        "returned": [i for i, rank in enumerate(ranks) if rank in view["returned"]],
    }
    child = backend._subgroup(f"live-{identity}", view, ranks.index(backend.rank()))
    if busy_limit is not None:
        child._train_alone(replicas=True)
        child._set_busy_limit(busy_limit)
    return child


def _register(backend: Any, parent: dist.ProcessGroup, ranks: list[int]) -> dist.ProcessGroup:
    """torch's own ways to make a group need all ranks of the parent, or destroy the parent."""
    name = backend._group_name
    kind, store = _world.pg_map[parent]
    store = dist.PrefixStore(name, store)
    group = dist.ProcessGroup(store, backend.rank(), backend.size())
    group._set_default_backend(dist.ProcessGroup.BackendType.CUSTOM)
    for device in parent._device_types:
        group._register_backend(device, dist.ProcessGroup.BackendType.CUSTOM, backend)
    group._set_group_name(name)
    group._set_group_desc(DESCRIPTION)
    _register_process_group(name, group)
    _world.pg_map[group] = (kind, store)
    _world.pg_names[group] = name
    _world.pg_backend_config[group] = _world.pg_backend_config[parent]
    _world.pg_group_ranks[group] = {dist.get_global_rank(parent, r): i for i, r in enumerate(ranks)}
    _world.pg_to_tag[group] = f"user:{name}"
    _world.tags_to_pg[f"user:{name}"] = [group]
    return group


def backends_of(backend: Any) -> list:
    return [_backend(group) for group in _groups[backend._number][-1:]]


def discard(backend: Any, keep: int = 0) -> None:
    made = _groups[backend._number]
    while len(made) > keep:
        if (group := made.pop(0)) in _world.pg_map:
            dist.destroy_process_group(group)
