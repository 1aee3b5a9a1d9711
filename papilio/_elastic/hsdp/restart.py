"""How the restarted ranks of a replica find each other and rebuild the groups within it.

Each attempt has a number. A process registers under ``replica/RANKS/NUMBER/RANK`` in the first
attempt that no predecessor has used, which ends all earlier attempts.
"""

import contextlib
import functools
import threading
import time
import zlib

import torch.distributed as dist

from papilio import _native, _torch_compat
from papilio._discovery.discovery import Discovery, connect, own_connection
from papilio._elastic.hsdp import guard
from papilio._errors import DeadlineExceeded, QuorumLost
from papilio._group import signed
from papilio._group.group import Group
from papilio._membership import membership

_REPORT = 10.0  # seconds between log lines
_meetings: dict[tuple, "_Meeting"] = {}


class _Meeting:
    def __init__(self, world: Group, ranks: list[int], wait: float) -> None:
        """Blocks until all ranks have registered in the same attempt."""
        self._world, self._ranks, self._rank = world, ranks, world.rank
        self._store = own_connection(world.store)
        self._place = f"{world.view().place}/replica/{'-'.join(map(str, ranks))}"
        self._attempt = 0
        self.records = self._await_all(wait)
        self.identity = zlib.crc32(repr(self.records).encode())
        threading.Thread(target=self._watch, name="papilio-restart", daemon=True).start()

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

    def _require_job(self, discovery: Discovery) -> None:
        _, possible = membership.meet_members(self._world, discovery)
        if _native.load().job_is_over(discovery.finished(), not possible):
            membership.end(self._world, "the others have finished the job")
        if not possible:
            raise QuorumLost(
                f"papilio: rank {self._rank} cannot rejoin, because no replica is left; start the "
                "whole job again"
            )

    def _watch(self) -> None:
        """Until it has joined, this rank may be blocked by a process that has died again."""
        while self._world.generation == 0 and not self._world.is_shut_down:
            with contextlib.suppress(RuntimeError):
                if newer := list(self._registered(self._attempt + 1)):
                    why = f"rank {newer[0]} was restarted again"
                    guard.exit_now(guard.drop_out_message(self._rank, self._ranks, why))
            time.sleep(guard.LOOK)
        del self._store, self._world


def _meet(world: Group, ranks: list[int], wait: float) -> _Meeting:
    key = (world, *sorted(ranks))
    if key not in _meetings:
        _meetings[key] = _Meeting(world, sorted(ranks), wait)
    return _meetings[key]


def rebuild(world: Group, replica: list[int], groups: list, wait: float) -> None:
    """Connects these Papilio groups, in which a restarted rank is alone, within its replica."""
    meeting = _meet(world, replica, wait)
    for one in groups:
        group, ranks = Group.of(one), dist.get_process_group_ranks(one)
        if group.is_alone:
            group.end_first_results()
            identity = zlib.crc32(f"{one.group_name} {ranks}".encode(), meeting.identity)
            records = tuple(meeting.records[rank] for rank in ranks)
            group.install(group.view().replace(id=identity, number=1, records=records, absent=()))


def _store_for(store: dist.Store, backend: str, ranks: list[int], description: str) -> dist.Store:
    if "papilio" in backend or not description.startswith("mesh_") or dist.get_rank() not in ranks:
        return store
    if not (world := Group.if_papilio()) or not world.is_alone or len(ranks) == world.size:
        return store
    meeting = _meet(world, ranks, dist.constants.default_pg_timeout.total_seconds())
    return dist.PrefixStore(f"papilio-restart-{meeting.identity}", store)


@functools.cache
def isolate_mesh_groups() -> None:
    """Gives the NCCL and Gloo groups of a restarted rank's meshes new store keys.

    These backends would otherwise read the addresses of the previous processes.
    """
    _torch_compat.choose_group_stores(_store_for)
