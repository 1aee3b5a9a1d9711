"""How the restarted ranks of a replica find each other and rebuild the groups within it.

Each attempt has a number. A process registers under ``replica/RANKS/NUMBER/RANK`` in the first
attempt that no predecessor has used, which ends all earlier attempts.

A restarted script creates its groups before it declares its replicas, so the members leave their
layout in the store.
"""

import contextlib
import functools
import time
import zlib
from typing import Any

import torch.distributed as dist
from torch.distributed.distributed_c10d import _world

from papilio import _native, _torch_compat
from papilio._backend.group import signed
from papilio._backend.group.grid import Grid
from papilio._backend.group.group import Group
from papilio._backend.group.layout import Layout
from papilio._backend.runtime import _supervisor
from papilio._errors import DeadlineExceeded, QuorumLost
from papilio._job.replicas import guard
from papilio._membership import membership
from papilio._membership.discovery.discovery import Discovery, connect, own_connection
from papilio._membership.followers import LiveGroups
from papilio._membership.store import keeper

_REPORT = 10.0  # seconds between log lines
_SILENCE = 10.0  # seconds without a heartbeat, after which the members may be gone
_meetings: dict[tuple, "_Meeting"] = {}


class _Meeting:
    def __init__(self, world: Group, ranks: list[int], wait: float) -> None:
        """Blocks until all ranks have registered in the same attempt."""
        self._world, self._ranks, self._rank = world, ranks, world.rank
        self._store = own_connection(world.store)
        self._place = f"{world.view().place}/replica/{'-'.join(map(str, ranks))}"
        self._attempt = 0
        self._beats = 0  # of all other replicas
        self._next_count = 0.0
        self.records = self._await_all(wait)
        self.identity = zlib.crc32(repr(self.records).encode())
        _supervisor.add(self._look)

    def _registered(self, attempt: int) -> dict[int, str]:
        read = functools.partial(signed.read, self._world, self._store)
        return {r: record for r in self._ranks if (record := read(f"{self._place}/{attempt}/{r}"))}

    def _await_all(self, wait: float) -> dict[int, str]:
        world, rank = self._world, self._rank
        discovery = connect(world, self._store)
        began = reported = time.monotonic()
        while True:
            records = self._registered(self._attempt)
            taken = records.get(rank, world.record) != world.record
            if taken or self._registered(self._attempt + 1):
                self._attempt += 1
            elif rank not in records:
                key = f"{self._place}/{self._attempt}/{rank}"
                signed.write(world, self._store, key, world.record)
            elif missing := [other for other in self._ranks if other not in records]:
                self._require_job(discovery)
                what = f"rank {rank} has waited {time.monotonic() - began:.0f} s for the restart"
                if time.monotonic() - began > wait:
                    raise DeadlineExceeded(
                        f"papilio: {what} of ranks {missing}; restart all ranks of its replica"
                    )
                if time.monotonic() - reported > _REPORT:
                    reported = time.monotonic()
                    world.say(f"{what} of ranks {missing} of its replica")
                time.sleep(5 * membership.POLL)
            else:
                return records

    def _may_have_members(self, discovery: Discovery) -> bool:
        """Connects to the members only if their heartbeats have stopped.

        They close the connection for good unless this rank asks to join within a minute, and its
        script may load or compile for longer.
        """
        if time.monotonic() < self._next_count:
            return True
        others = set(range(self._world.size)) - set(self._ranks)
        if (beats := sum(map(discovery.beats_of, others))) != self._beats:
            self._beats = beats
            self._next_count = time.monotonic() + _SILENCE
            return True
        _, possible = membership.meet_members(self._world, discovery)
        return possible > 0

    def _require_job(self, discovery: Discovery) -> None:
        possible = self._may_have_members(discovery)
        if _native.load().job_is_over(discovery.finished(), not possible):
            membership.end(self._world, "the others have finished the job")
        if not possible:
            raise QuorumLost(
                f"papilio: rank {self._rank} cannot rejoin, because no replica is left; start the "
                "whole job again"
            )

    def _look(self) -> str | None:
        """Until it has joined, this rank may be blocked by a process that has died again."""
        if self._world.generation or self._world.is_shut_down:
            _supervisor.remove(self._look)
            del self._store, self._world
        elif newer := list(self._registered(self._attempt + 1)):
            why = f"rank {newer[0]} was restarted again"
            return guard.drop_out_message(self._rank, self._ranks, why)
        return None


def _meet(world: Group, ranks: list[int], wait: float) -> _Meeting:
    key = (world, *sorted(ranks))
    if key not in _meetings:
        _meetings[key] = _Meeting(world, sorted(ranks), wait)
    return _meetings[key]


def connect_replica(world: Group, grid: Grid, wait: float) -> list[dist.ProcessGroup]:
    """Returns the groups within this rank's replica, in which no rank may substitute for another.

    A restarted rank waits for the rest of its replica, and then is no longer alone in them.
    """
    inner = [
        process_group
        for process_group, ranks in list(_world.pg_group_ranks.items())
        if process_group in _world.pg_map
        and process_group is not dist.group.WORLD
        and ranks.keys() <= set(grid.replica)
        and process_group.group_desc != LiveGroups.DESCRIPTION
    ]
    if world.is_alone and not world.generation:
        _meet(world, grid.replica, wait)
    if grid.layout.is_one_replica:  # a mesh with one dimension uses the default group
        _mark_as_sharded(dist.group.WORLD)
    for process_group in inner:
        if (group := Group.if_papilio(process_group)) is None:
            continue
        _mark_as_sharded(process_group)
        if group.is_alone:
            _rebuild(process_group, _meet(world, grid.replica, wait))
    return inner


def _mark_as_sharded(process_group: Any) -> None:
    if not Group.of(process_group).holds_shards:
        process_group._set_group_desc(f"{process_group.group_desc}_shard")


def _rebuild(process_group: dist.ProcessGroup, meeting: _Meeting) -> None:
    group, ranks = Group.of(process_group), dist.get_process_group_ranks(process_group)
    group.end_first_results()
    identity = zlib.crc32(f"{process_group.group_name} {ranks}".encode(), meeting.identity)
    records = tuple(meeting.records[rank] for rank in ranks)
    group.install(group.view().replace(id=identity, number=1, records=records, absent=()))


def require_same_layout(world: Group, layout: Layout) -> None:
    """A collective of the job's first members. A restarted rank compares with their record."""
    if world.is_alone:
        announced = _announced(world)
        others = "the running job" if announced and announced.replicas != layout.replicas else ""
    else:
        own = zlib.crc32(repr(layout.replicas).encode())
        different = [rank for rank, theirs in world.gather(own).everyone.items() if theirs != own]
        others = f"ranks {different}" if different else ""
    if others:
        raise ValueError(
            f"papilio: rank {world.rank} declares the replicas {layout.replicas}, unlike {others}; "
            "pass the same replicas= on all ranks"
        )


def _layout_key(world: Group) -> str:
    return f"{world.view().place}/layout"


def announce(world: Group, layout: Layout) -> None:
    """Tells the ranks that will be restarted which of their groups lie within a replica."""
    if not world.is_alone and world.credentials is None:
        with contextlib.suppress(RuntimeError):  # the job reports a store that is gone
            signed.write(world, keeper.shared(world.store), _layout_key(world), layout.replicas)


def _announced(world: Group) -> Layout | None:
    if world.credentials is not None:  # such a job has no shared store
        return None
    replicas = signed.read(world, keeper.shared(world.store), _layout_key(world))
    return None if replicas is None else Layout(replicas)


def _restarts_with(world: Group, backend: str, ranks: list[int], kind: str) -> list[int] | None:
    """The ranks whose restart a new group needs. It is empty if the group can be created as usual,
    and None if the group cannot exist."""
    layout = _announced(world)
    replica = layout.replica_of[world.rank] if layout else [world.rank]
    if set(ranks) <= set(replica):
        return replica
    if not world.is_alone:  # the members create this group together with this rank
        return []
    if len(replica) == 1 and kind.startswith("mesh_") and len(ranks) < world.size:
        return ranks  # the script uses its mesh without a grid, and all of these ranks may restart
    if layout is None and (backend == "nccl" or len(ranks) < world.size):
        return []  # DiLoCo takes over such a group
    return None


def _store_for(store: dist.Store, backend: str, ranks: list[int], kind: str) -> dist.Store | str:
    if "papilio" in backend or backend == "fake" or len(ranks) < 2 or not dist.is_initialized():
        return store
    if isinstance(store, dist.FileStore):  # host_mesh() brings its own
        return store
    if dist.get_rank() not in ranks or not (world := Group.if_papilio()):
        return store
    if world.credentials is not None:  # a job with invitations refuses the group on every member
        return store
    together = _restarts_with(world, backend, ranks, kind)
    if together is None:
        return (
            f"papilio: rank {world.rank} was restarted, and cannot return to the {backend} group "
            f"of ranks {ranks}, which spans several replicas. Create that group with the backend "
            '"papilio", or use papilio.live_group()'
        )
    if not together:
        return store
    meeting = _meet(world, together, dist.constants.default_pg_timeout.total_seconds())
    return dist.PrefixStore(f"papilio-restart-{meeting.identity}", store)


@functools.cache
def isolate_other_backends() -> None:
    """Keeps the NCCL and Gloo groups of a restarted rank from reading its predecessor's addresses.

    A group within the replica gets new store keys. Any other one would wait for ranks that do not
    create it again, so it becomes a placeholder that raises when it is used.
    """
    _torch_compat.choose_group_stores(_store_for)
