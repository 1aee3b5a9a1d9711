"""A copy of the store entries that a returning rank needs, including those of other ranks."""

import itertools
import re
import time

from papilio._store import keys
from papilio._store.client import Client
from papilio._store.node import Node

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
        self._turns = itertools.count()
        self._due = 0.0

    @property
    def complete(self) -> bool:
        return bool(self._version)

    def refresh(self, client: Client, view: int) -> None:
        version = (client, view, client.call("add", keys.CHANGES, 0))
        if version != self._version:
            names = [key for key in client.call("list_keys") if _COPIED.search(key)]
            self._copy(client, names)
            self._states = {k: int(m[1]) for k in names if (m := _PER_RANK_STATE.search(k))}
            self._version = version
        elif time.monotonic() >= self._due:
            # The first node's ranks die with the store. The others rarely do, so they take turns.
            node = self._node
            ranks = {*range(len(node.ranks)), next(self._turns) % node.world_size}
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
