"""Ensures that all positions of a step average the gradients of the same replicas.

Each position is averaged in replicate groups of its own, and a fault reaches these groups at
different points of the backward pass. The members therefore compare the contributors before the
update, and discard the step unless all of them are equal.
"""

import zlib
from typing import Any

import torch.distributed as dist

from papilio._backend.group import bans
from papilio._backend.group.group import Group
from papilio._backend.group.view import View
from papilio._job.checks.step_rules import EVICTED, MIXED, Contributors
from papilio._membership.membership import Membership


class _ReplicateGroup:
    """A group of this rank's counterparts, whose members and bans follow the job's."""

    def __init__(self, process_group: Any, members: list[int], busy_limit: float) -> None:
        self.group = Group.of(process_group)
        self._ranks = dist.get_process_group_ranks(process_group)
        self._busy_limit = busy_limit
        self._members = members
        self._banned: set[int] = set()  # ranks of the replicate group
        self._identity = 0
        self._seen = self._newest_round()
        self.group.train_alone(replicas=True)
        self.group.set_busy_limit(busy_limit)

    def _newest_round(self) -> int:
        return max((report.seq for report in self.group.reports(1)), default=0)

    def take_contributors(self) -> set[frozenset[int]]:
        """The sets of global ranks that have contributed to the all-reduces since the last call."""
        seen = self._seen
        count = max(0, self._newest_round() - seen)
        # Rounds can finish out of order, so the last report need not be the newest round's.
        while len(reports := self.group.reports(count + 1)) > count and reports[0].seq > seen:
            count = 2 * count + 1
        reports = [report for report in reports if report.seq > seen]
        self._seen = max((report.seq for report in reports), default=seen)
        found = {
            chunk.contributors for one in reports if one.op == "allreduce" for chunk in one.chunks
        }
        if len({report.seq for report in reports}) < self._seen - seen:
            # The history has lost the first rounds. Contributors only drop out within a step, so
            # those rounds were complete if the later ones are.
            present = (i for i, rank in enumerate(self._ranks) if rank in self._members)
            found.add(tuple(i for i in present if i not in self._banned))
        return {frozenset(self._ranks[i] for i in contributors) for contributors in found}

    def install(self, view: View, members: list[int], new_view: bool) -> None:
        if self.group.is_evicted:
            self.group.withdraw()
        previous = 0 if new_view else self._identity
        name = f"{self.group.name} {self._ranks} {previous}"
        self._identity = zlib.crc32(name.encode(), view.id)
        # A new view evicts a lost rank again unless it is fresh, but the job has just met it.
        peers = self.group.peers()
        lost = {self._ranks[peer.rank] for peer in peers if peer.state in ("dead", "suspect")}
        fresh = lost.union(view.fresh if new_view else ()).intersection(members)
        # After a step, the group can evict a rank that freezes right now.
        view = view.replace(step=1, fresh=tuple(fresh))
        place = self.group.view().place
        self.group.install(view.subview(self._ranks, members, self._identity, place))
        self.group.set_busy_limit(self._busy_limit)
        self._members, self._banned, self._seen = members, set(), self._newest_round()

    def exclude(self, ranks: set[int]) -> None:
        banned = {i for i, rank in enumerate(self._ranks) if rank in ranks}
        for rank in banned - self._banned:
            self.group.ban(rank, "a rank of its replica is banned", None)
        for rank in self._banned - banned:
            self.group.unban(rank)
        self._banned = banned


class Averages:
    """Owns all groups of exactly this rank's counterparts. Expert parallelism adds a second one."""

    def __init__(self, membership: Membership, busy_limit: float) -> None:
        self._membership = membership
        self._busy_limit = busy_limit
        self._members = list(membership.members)
        self._owned: list[_ReplicateGroup] = []

    def add(self, process_group: Any) -> None:
        self._owned.append(_ReplicateGroup(process_group, self._members, self._busy_limit))

    def _open(self) -> list[_ReplicateGroup]:
        """The script may have destroyed a group that it needed only for its setup."""
        return [owned for owned in self._owned if not owned.group.is_shut_down]

    @property
    def groups(self) -> list[Group]:
        return [owned.group for owned in self._open()]

    def row(self) -> Contributors:
        found = {ranks for owned in self._open() for ranks in owned.take_contributors()}
        evicted = any(group.is_evicted for group in self.groups)
        ranks = self._membership.layout.expand(rank for ranks in found for rank in ranks)
        words = bans.to_words(ranks, self._membership.group.size)
        return Contributors(EVICTED if evicted else min(len(found), MIXED), words)

    def follow(self, members: list[int], is_discarded: bool) -> None:
        """A group may have lost a rank that does not know of it, so any discarded step rebuilds."""
        if is_discarded or members != self._members:
            self.install(members)

    def install(self, members: list[int], new_view: bool = False) -> None:
        """A collective that rebuilds the groups, which undoes the evictions that they decided."""
        view = self._membership.group.view()
        for owned in self._open():
            owned.install(view, members, new_view)
        self._members = members

    def exclude(self, ranks: set[int]) -> None:
        """Leaves the replicas of exactly these ranks out of the following averages."""
        ranks = self._membership.layout.expand(ranks).intersection(self._members)
        for owned in self._open():
            owned.exclude(set() if ranks.issuperset(self._membership.members) else ranks)

    def withdraw(self) -> None:
        for group in self.groups:
            if not group.is_alone:
                group.withdraw()
