"""The membership of a job in which only complete replicas count."""

import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, NoReturn

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import _world

from papilio._elastic.hsdp import restart
from papilio._elastic.hsdp.averages import Averages
from papilio._elastic.hsdp.guard import Guard, drop_out_message
from papilio._errors import Evicted
from papilio._group.group import Group
from papilio._group.layout import Layout
from papilio._group.table import Row, Table
from papilio._group.view import View
from papilio._membership.followers import Followers
from papilio._membership.membership import POLL, Membership

_ASSEMBLY = 10.0  # seconds that the members wait for the next rank of a joining replica


class _Assembly(NamedTuple):
    joining: bool
    overdue: bool


class ReplicaMembership(Membership):
    """A rank whose replica is broken raises Evicted, because its shard group cannot be repaired.

    A replica that leaves by agreement, for example because it is slow, keeps its processes.
    """

    def __init__(self, group: Group, followers: Followers, wait: float, mesh: Any) -> None:
        layout = Layout(mesh.mesh.tolist())
        self._mesh = mesh
        self._replica = layout.replica_of[group.rank]
        self._inside = not group.is_alone  # as far as the other ranks of the replica know
        inner = [
            one
            for one, ranks in _world.pg_group_ranks.items()
            if one in _world.pg_map
            and ranks.keys() <= set(self._replica)
            and one.group_desc != followers.live.DESCRIPTION
        ]
        ours = [one for one in inner if Group.if_papilio(one)]
        for one in ours:  # no rank may substitute for another one there
            if not Group.of(one).holds_shards:
                one._set_group_desc(f"{one.group_desc}_shard")
        if group.is_alone:  # before the first heartbeat, which makes the job's end wait
            restart.rebuild(group, self._replica, ours, wait)
        followers.ignore([*inner, mesh.get_group(0)])
        super().__init__(group, followers, wait, layout)
        self.averages = Averages(self, mesh, followers.busy_limit)
        self.guard = Guard(self, self.averages.group)
        self.guard.start()

    def _drop_out(self, lost: Sequence[int] = ()) -> NoReturn:
        self.withdraw()
        why = f"rank {lost[0]} is lost" if lost else "it was evicted"
        error = Evicted(drop_out_message(self.rank, self._replica, why))
        error.ranks, error.reason = tuple(lost or [self.rank]), "dead" if lost else "slow"
        raise error

    def gather(self, row: Row, stays: bool = True) -> Table[Row]:
        table = super().gather(row, stays)
        if not self._inside:
            return table
        if not self.joined:
            self._drop_out()
        if lost := [rank for rank in self._replica if rank not in table.everyone]:
            self._drop_out(lost)
        complete = self.layout.complete(table.everyone)
        self.members = self.layout.complete(self.members) or complete
        return table.only(complete)

    def _enter(self, view: View) -> View:
        """A view admits only three ranks, so a replica may need several views in a row."""
        joining = self.rank in view.fresh
        self._inside = True
        following: View | None = view
        while True:
            if following:
                view, deadline = super()._enter(following), time.monotonic() + _ASSEMBLY
            table = self.group.gather(_Assembly(joining, time.monotonic() > deadline)).everyone
            if not self.joined:
                self._drop_out()
            fresh = [rank for rank, row in table.items() if row.joining]
            if self.layout.complete(fresh) == fresh or any(row.overdue for row in table.values()):
                return view.replace(fresh=tuple(fresh))
            time.sleep(POLL)
            following = self._next_view()

    def _install(self, view: View) -> None:
        super()._install(view)
        self.guard.armed = True
        self.averages.install(self.members, new_view=True)

    def withdraw(self) -> None:
        self.guard.armed = False
        self._inside &= self.rank in self.members
        if not (self.averages.group.is_alone or self.averages.group.is_shut_down):
            self.averages.group.withdraw()
        super().withdraw()

    def on_evicted(self, step: int) -> None:
        self._drop_out()

    def join(self, is_awaited: Callable[[], bool] = lambda: True) -> bool:
        if self._inside:
            self._drop_out()
        return super().join(is_awaited)

    def current_epoch(self) -> int:
        """The ranks of a replica must run the same epoch, although they ask at different times."""
        epoch = torch.tensor(super().current_epoch(), device=self._mesh.device_type)
        dist.all_reduce(epoch, dist.ReduceOp.MAX, self._mesh.get_group(1))
        return int(epoch)

    def on_finished(self) -> None:
        self.guard.armed = False  # a rank that saves the final model must outlive the others

    def close(self, well: bool) -> None:
        self.guard.stop()
        if hasattr(sys, "last_value") and not self.group.is_shut_down:
            self.guard.explain_failure()
        super().close(well)
