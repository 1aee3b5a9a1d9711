"""A copy of the store entries that a returning rank needs, including those of other ranks."""

import itertools
import re
import time

from papilio._membership.store import keys
from papilio._membership.store.client import Client
from papilio._membership.store.node import Node

_COPIED = re.compile(r"papilio/(secret|calls|\d+/all|group-.*/(own|start|command)/\d+)$")
_PER_RANK_STATE = re.compile(r"/own/(\d+)$")
_BATCH = 16  # entries per request
_RATE = 5e6  # bytes per second that the store sends to one mirror on each node, in total


class Mirror:
    """Entries keep their signatures, so a mirror does not interpret them."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._entries: dict[str, bytes] = {}
        self._states: dict[str, int] = {}  # the keys of per-rank state, and their ranks
        self._version: tuple = ()
        self._starts = 0
        self._absent: set[int] = set()
        self._turns = itertools.count()
        self._due = 0.0

    @property
    def complete(self) -> bool:
        return bool(self._version)

    def refresh(self, client: Client, absent: set[int]) -> None:
        version = (client, client.call("add", keys.CHANGES, 0))
        if version != self._version:
            self._copy_new_entries(client)
        if time.monotonic() >= self._due or absent - self._absent:
            self._copy_states(client, absent - self._absent)
        self._version, self._absent = version, absent

    def _copy_new_entries(self, client: Client) -> None:
        starts = client.call("add", keys.STARTS, 0)
        names = {key for key in client.call("list_keys") if _COPIED.search(key)}
        self._states = {k: int(m[1]) for k in names if (m := _PER_RANK_STATE.search(k))}
        new = names - self._states.keys() - self._entries.keys()
        new |= {key for key in names if key.endswith("/calls")}
        if starts != self._starts:
            new |= {key for key in names if "/start/" in key}
        self._copy(client, list(new))
        self._starts = starts

    def _copy_states(self, client: Client, lost: set[int]) -> None:
        """The first node's ranks die with the store. The others rarely do, so they take turns."""
        node = self._node
        ranks = {*range(len(node.ranks)), *lost, next(self._turns) % node.world_size}
        size = self._copy(client, [key for key, rank in self._states.items() if rank in ranks])
        self._due = time.monotonic() + size * node.count / _RATE

    def _copy(self, client: Client, names: list[str]) -> int:
        for first in range(0, len(names), _BATCH):
            batch = names[first : first + _BATCH]
            self._entries.update(zip(batch, client.call("multi_get", batch), strict=True))
        return sum(len(self._entries[name]) for name in names)

    def restore(self, client: Client) -> None:
        """Creates the missing entries. An existing one may be newer than the copy."""
        for key, value in self._entries.items():
            client.call("compare_set", key, "", value)
