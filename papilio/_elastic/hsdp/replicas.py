"""The membership of a job in which only complete replicas count."""

import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import _world

from papilio._discovery.discovery import Discovery
from papilio._elastic.hsdp import restart
from papilio._elastic.hsdp.averages import Averages
from papilio._elastic.hsdp.guard import Guard, drop_out_message
from papilio._errors import Evicted
from papilio._group import exchange
from papilio._group.layout import Layout
from papilio._membership import live
from papilio._membership.followers import Followers
from papilio._membership.membership import POLL, Membership
from papilio._state import fsdp

_ASSEMBLY = 10.0  # seconds that the members wait for the next rank of a joining replica


class ReplicaMembership(Membership):
    """A rank whose replica is broken raises Evicted, because its shard group cannot be repaired.

    A replica that leaves by agreement, for example because it is slow, keeps its processes.
    """

    def __init__(
        self,
        backend: Any,
        connect: Callable[[], Discovery],
        wait: float,
        followers: Followers,
        mesh: Any,
    ) -> None:
        layout = Layout(mesh.mesh.tolist())
        self._mesh = mesh
        self._replica = layout.replica_of[backend.rank()]
        self._inside = not backend._alone  # as far as the other ranks of the replica know
        inner = [
            group
            for group, ranks in _world.pg_group_ranks.items()
            if group in _world.pg_map
            and ranks.keys() <= set(self._replica)
            and group.group_desc != live.DESCRIPTION
        ]
        ours = [group for group in inner if fsdp.papilio_backend(group)]
        for group in ours:  # no rank may substitute for another one there
            if not fsdp.papilio_backend(group)._of_parts:
                group._set_group_desc(f"{group.group_desc}_shard")
        if backend._alone:  # before the first heartbeat, which makes the job's end wait
            restart.rebuild(backend, self._replica, ours, wait)
        followers.ignore([*inner, mesh.get_group(0)])
        super().__init__(backend, connect, wait, followers, layout)
        self.averages = Averages(self, mesh, followers.busy_limit)
        self.guard = Guard(self, self.averages.backend, connect)
        self.guard.start()

    def _drop_out(self, lost: Sequence[int] = ()) -> NoReturn:
        self.withdraw()
        why = f"rank {lost[0]} is lost" if lost else "it was evicted"
        error = Evicted(drop_out_message(self.rank, self._replica, why))
        error.ranks, error.reason = tuple(lost or [self.rank]), "dead" if lost else "slow"
        raise error

    def gather(self, row: Sequence[float] = (), stays: bool = True) -> exchange.Table:
        table = super().gather(row, stays)
        if not self._inside:
            return table
        if not self.joined:
            self._drop_out()
        if lost := [rank for rank in self._replica if rank not in table]:
            self._drop_out(lost)
        complete = self.layout.complete(table)
        self.members = self.layout.complete(self.members) or complete
        return {rank: table[rank] for rank in complete}

    def _enter(self, view: dict) -> dict:
        """A view admits only three ranks, so a replica may need several views in a row."""
        joining = self.rank in view["fresh"]
        self._inside = True
        following: dict | None = view
        while True:
            if following:
                view, deadline = super()._enter(following), time.monotonic() + _ASSEMBLY
            table = exchange.gather(self.backend, [joining, time.monotonic() > deadline])
            if not self.joined:
                self._drop_out()
            fresh = [rank for rank, row in table.items() if row[0]]
            if self.layout.complete(fresh) == fresh or any(row[1] for row in table.values()):
                return view | {"fresh": fresh}
            time.sleep(POLL)
            following = self._next_view()

    def _install(self, view: dict) -> None:
        super()._install(view)
        self.guard.armed = True
        self.averages.install(self.members, new_view=True)

    def withdraw(self) -> None:
        self.guard.armed = False
        self._inside &= self.rank in self.members
        if not (self.averages.backend._alone or self.averages.backend._is_shut_down):
            self.averages.backend._withdraw()
        super().withdraw()

    def on_evicted(self, step: int) -> None:
        self._drop_out()

    def join(self) -> None:
        if self._inside:
            self._drop_out()
        super().join()

    def current_epoch(self) -> int:
        """The ranks of a replica must run the same epoch, although they ask at different times."""
        epoch = torch.tensor(super().current_epoch(), device=self._mesh.device_type)
        dist.all_reduce(epoch, dist.ReduceOp.MAX, self._mesh.get_group(1))
        return int(epoch)

    def close(self, well: bool) -> None:
        self.guard.stop()
        if hasattr(sys, "last_value") and not self.backend._is_shut_down:
            self.guard.explain_failure()
        super().close(well)
