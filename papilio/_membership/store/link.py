"""The connection of a running rank to the store, which can be moved to a new server."""

import re
import threading
from collections.abc import Callable

from papilio._membership.store import keys
from papilio._membership.store.client import Client

# Join requests, their answers and counters are left out: they start afresh in a new store.
_DURABLE = re.compile(r"/(view|progress|layout|(own|start|over|command)/\d+)$")


class Link:
    """The part of the Store interface that discovery uses. Thread-safe.

    ``set()`` neither waits nor fails, so a lost store cannot stall a training step. The other
    methods raise Unreachable while there is no store.
    """

    def __init__(self, client: Client, before_join: Callable[[Client], object] = id) -> None:
        self._before_join = before_join
        self.client = client
        self.generation = 0  # counts the reconnections
        self._lock = threading.Lock()
        self._written: dict[str, str] = {}
        self._read: dict[str, bytes] = {}

    def set(self, key: str, value: str) -> None:
        with self._lock:
            self.client.post("set", key, value)
            if _DURABLE.search(key):
                if "/start/" in key:
                    self.client.post("add", keys.STARTS, 1)
                if key not in self._written or "/start/" in key:
                    self.client.post("add", keys.CHANGES, 1)
                self._written[key] = value

    def get(self, key: str) -> bytes:
        value = self.client.call("get", key)
        if _DURABLE.search(key):
            with self._lock:
                self._written.pop(key, None)  # other ranks may have replaced it
                self._read[key] = value
        return value

    def check(self, names: list[str]) -> bool:
        return self.client.call("check", names)

    def add(self, key: str, amount: int) -> int:
        if amount and key.endswith("/joins"):
            self._before_join(self.client)
        return self.client.call("add", key, amount)

    def delete_key(self, key: str) -> bool:
        return self.client.call("delete_key", key)

    def move_to(self, client: Client, member: bool) -> None:
        """A member writes its entries again. Those of other ranks may be outdated."""
        with self._lock:
            if member:
                for key, text in self._written.items():
                    client.post("set", key, text)
                for key, value in self._read.items():
                    client.post("compare_set", key, "", value)
                client.post("add", keys.CHANGES, 1)
            self.client = client
            self.generation += 1
