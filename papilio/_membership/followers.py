"""The job's other process groups, whose members follow those of the attached group."""

import contextlib
import zlib
from typing import Any

import torch.distributed as dist
from torch.distributed.distributed_c10d import _world

from papilio._api import _backend
from papilio._group import bans
from papilio._group.exchange import say
from papilio._membership import live


class Followers:
    def __init__(self, group: Any, busy_limit: float, attached: Any) -> None:
        """``attached`` holds the numbers of the backends that have a membership of their own."""
        self._backend = _backend(group)
        self._group = group or dist.group.WORLD
        self.busy_limit = busy_limit
        self._attached = attached
        self._seen = {self._group}
        self._groups: list[tuple[Any, list[int]]] = []  # backends, and their attached-group ranks

    def ignore(self, groups: list) -> None:
        self._seen.update(groups)

    def release(self, backend: Any) -> None:
        """The caller manages the members of that group from now on."""
        self._groups = [one for one in self._groups if one[0]._number != backend._number]

    def discover(self, late: bool = False) -> None:
        """Adopts the groups that exist now. A restarted rank would not create a ``late`` one."""
        ours = _world.pg_group_ranks.get(self._group, {})
        for group in [g for g in _world.pg_map if g not in self._seen]:
            if group.group_desc == live.DESCRIPTION:
                continue
            self._seen.add(group)
            theirs = _world.pg_group_ranks[group]
            if len(theirs) == 1 or not theirs.keys() <= ours.keys():
                continue
            backend = None
            with contextlib.suppress(ValueError):
                backend = _backend(group)
            if late or backend is None or backend._of_parts or backend._store is None:
                say(
                    self._backend,
                    f"a restarted rank does NOT return to process group {group.group_name}; only "
                    "Papilio groups of replicas that new_group() made before the first step follow "
                    "the job. Use papilio.live_group() instead",
                )
                continue
            backend._train_alone(replicas=False)
            backend._set_busy_limit(self.busy_limit)
            self._groups.append((backend, [ours[rank] for rank in sorted(theirs, key=theirs.get)]))

    def _open(self) -> list[tuple[Any, list[int]]]:
        return [
            (backend, ranks)
            for backend, ranks in self._groups
            if not backend._is_shut_down and backend._number not in self._attached
        ]

    @property
    def evicted(self) -> bool:
        groups = [*(backend for backend, _ in self._open()), *live.backends_of(self._backend)]
        return any(backend._left_behind for backend in groups)

    def withdraw(self) -> None:
        for backend, _ in self._open():
            if not backend._alone:
                backend._withdraw()

    def install(self, view: dict, members: list[int]) -> None:
        for backend, ranks in self._open():
            if not set(ranks) & set(view["fresh"]):
                continue
            own = {
                key: [i for i, r in enumerate(ranks) if r in view[key]]
                for key in ("fresh", "returned")
            }
            banned = bans.current(backend)
            backend._install(
                {
                    **view,
                    **own,
                    "id": zlib.crc32(f"{backend._group_name} {ranks}".encode(), view["id"]),
                    "records": [view["records"][rank] for rank in ranks],
                    "absent": [i for i, rank in enumerate(ranks) if rank not in members],
                    "place": backend._membership()["place"],
                }
            )
            backend._set_busy_limit(self.busy_limit)
            bans.restore(backend, banned)
