"""The job's other process groups, whose members follow those of the attached group."""

import zlib
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch.distributed.distributed_c10d import _world

from papilio._backend.group import bans
from papilio._backend.group.group import OWN_GROUPS, Group
from papilio._backend.group.view import View


class LiveGroups:
    """The groups that ``live_group()`` has made of one group's members, newest last."""

    DESCRIPTION = f"{OWN_GROUPS}live"

    def __init__(self) -> None:
        self.made: list[dist.ProcessGroup] = []

    @staticmethod
    def of(group: Group) -> "LiveGroups":
        return group.find(LiveGroups) or group.keep(LiveGroups, LiveGroups())

    def discard(self, keep: int = 0) -> None:
        while len(self.made) > keep:
            if (group := self.made.pop(0)) in _world.pg_map:
                dist.destroy_process_group(group)


class Followers:
    def __init__(
        self, process_group: Any, busy_limit: float, is_attached: Callable[[Group], object]
    ) -> None:
        """A group that ``is_attached`` has a membership of its own."""
        self._group = Group.of(process_group)
        self._process_group = process_group or dist.group.WORLD
        self.busy_limit = busy_limit
        self.live = LiveGroups.of(self._group)
        self.hold_replicas = False  # a grid says that the ranks of different replicas are copies
        # Takes a new group and whether it is late, and returns whether it has another owner.
        self.claim: Callable[[Any, bool], bool] = lambda group, late: False
        self._is_attached = is_attached
        self._seen = {self._process_group}
        self._groups: dict[Group, list[int]] = {}  # with their ranks in the attached group

    def ignore(self, groups: list) -> None:
        self._seen.update(groups)

    def release(self, group: Group) -> None:
        """The caller manages the members of that group from now on."""
        self._groups = {one: ranks for one, ranks in self._groups.items() if one != group}

    def discover(self, late: bool = False) -> None:
        """Adopts the groups that exist now. A restarted rank would not create a ``late`` one."""
        ours = _world.pg_group_ranks.get(self._process_group, {})
        for found in [g for g in _world.pg_map if g not in self._seen]:
            if found.group_desc.startswith(OWN_GROUPS):
                continue
            self._seen.add(found)
            theirs = _world.pg_group_ranks[found]
            if self.claim(found, late) or len(theirs) == 1 or not theirs.keys() <= ours.keys():
                continue
            if _world.pg_map[found][0] == "fake":  # a mesh dimension that never communicates
                continue
            group = Group.if_papilio(found)
            of_shards = group is not None and group.holds_shards and not self.hold_replicas
            if late or group is None or of_shards or group.store is None:
                self._group.say(
                    f"a restarted rank does NOT return to process group {found.group_name}; only "
                    "Papilio groups of replicas that new_group() made before the first step follow "
                    "the job. Use papilio.live_group() instead"
                )
                continue
            group.train_alone(replicas=self.hold_replicas)
            group.set_busy_limit(self.busy_limit)
            self._groups[group] = [ours[rank] for rank in sorted(theirs, key=theirs.get)]

    def open(self) -> list[Group]:
        """The groups that follow the job now."""
        return [g for g in list(self._groups) if not (g.is_shut_down or self._is_attached(g))]

    @property
    def evicted(self) -> bool:
        if not (self._groups or self.live.made):  # each step asks several times
            return False
        return any(one.is_evicted for one in (*self.open(), *map(Group.of, self.live.made[-1:])))

    def withdraw(self) -> None:
        for group in self.open():
            if not group.is_alone:
                group.withdraw()

    def install(self, view: View, members: list[int]) -> None:
        for group in self.open():
            if set(ranks := self._groups[group]) & set(view.fresh):
                banned = bans.current(group)
                identity = zlib.crc32(f"{group.name} {ranks}".encode(), view.id)
                group.install(view.subview(ranks, members, identity, group.view().place))
                group.set_busy_limit(self.busy_limit)
                bans.restore(group, banned)
