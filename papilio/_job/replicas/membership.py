"""The membership of a job in which only complete replicas count."""

import sys
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from papilio._backend.group.grid import Grid
from papilio._backend.group.group import Group
from papilio._backend.group.table import Row, Table
from papilio._backend.group.view import View
from papilio._errors import Evicted
from papilio._job.replicas import restart
from papilio._job.replicas.averages import Averages
from papilio._job.replicas.guard import Guard, drop_out_message
from papilio._membership.followers import Followers
from papilio._membership.membership import Membership


class ReplicaMembership(Membership):
    """A rank whose replica is broken raises Evicted, because the groups in it cannot be rebuilt.

    A replica that leaves by agreement, for example because it is slow, keeps its processes.
    """

    def __init__(self, group: Group, followers: Followers, wait: float, grid: Grid) -> None:
        self._grid = grid
        self._replica = grid.replica
        self._inside = not group.is_alone  # as far as the other ranks of the replica know
        # This comes before the first heartbeat, which makes the job's end wait.
        restart.connect_replica(group, grid, wait)
        super().__init__(group, followers, wait, grid.layout)
        self.party = list(grid.replica)
        self.averages = Averages(self, followers.busy_limit)
        followers.claim = self._claim
        self.guard = Guard(self, lambda: [*self.averages.groups, *followers.open()])
        self.guard.start()

    def _claim(self, process_group: Any, late: bool) -> bool:
        """Sorts a group by its ranks. Those that remain unclaimed follow the job."""
        ranks = set(dist.get_process_group_ranks(process_group))
        if ranks <= set(self._replica):
            restart.connect_replica(self.group, self._grid, self._wait)
            return True
        group = Group.if_papilio(process_group)
        if late or ranks != set(self._grid.counterparts) or group is None or group.store is None:
            return False
        self.averages.add(process_group)
        return True

    def _drop_out(self, lost: Sequence[int] = ()) -> NoReturn:
        self.withdraw()
        why = f"rank {lost[0]} is lost" if lost else "it was evicted"
        error = Evicted(drop_out_message(self.rank, self._replica, why))
        error.ranks, error.reason = tuple(lost or [self.rank]), "dead" if lost else "slow"
        raise error

    def gather(self, row: Row, stays: bool = True) -> Table[Row]:
        if self.guard.has_released:
            self._drop_out()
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

    def _install(self, view: View) -> None:
        self._inside = True
        super()._install(view)
        self.guard.armed = True
        self.averages.install(self.members, new_view=True)

    def withdraw(self) -> None:
        self.guard.armed = False
        self._inside &= self.rank in self.members
        self.averages.withdraw()
        super().withdraw()

    def on_evicted(self, step: int) -> None:
        self._drop_out()

    def join(self, is_awaited: Callable[[], bool] = lambda: True) -> bool:
        if self._inside:
            self._drop_out()
        return super().join(is_awaited)

    def current_epoch(self) -> int:
        """The ranks of a replica must run the same epoch, although they ask at different times."""
        epoch = torch.tensor(super().current_epoch(), device=self._grid.device_type)
        dist.all_reduce(epoch, dist.ReduceOp.MAX, self._grid.inside)
        return int(epoch)

    def on_finished(self) -> None:
        self.guard.armed = False  # a rank that saves the final model must outlive the others

    def close(self, well: bool) -> None:
        self.guard.stop()
        if hasattr(sys, "last_value") and not self.group.is_shut_down:
            self.guard.explain_failure()
        super().close(well)
