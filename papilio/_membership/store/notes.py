"""Hints that a job with links leaves at its store, which may be unreachable or gone."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import torch.distributed as dist

from papilio._backend.group import signed
from papilio._backend.group.group import Group
from papilio._membership.store import keeper
from papilio._membership.store.client import Client
from papilio._membership.store.link import Link
from papilio._membership.store.node import address_of


class Notes:
    """Signed entries below the group's place. A thread reads and writes them; no call fails."""

    def __init__(self, group: Group) -> None:
        self.found: dict[str, Any] = {}  # the results of look_up()
        self._group = group
        self._place = group.view().place
        store = keeper.shared(group.store)
        self._address = address_of(store)
        self.private = isinstance(store, dist.HashStore)  # no other process can read it
        self._store = None if self._address or self.private else store
        self._lock = threading.Lock()
        self._tasks: dict[str, Any] = {}  # the value to write, or None to read the entry
        self._idle = threading.Event()
        self._idle.set()

    def leave(self, key: str, value: Any) -> None:
        self._add({key: value})

    def look_up(self, keys: list[str]) -> None:
        self._add(dict.fromkeys(keys))

    def wait(self, seconds: float) -> None:
        self._idle.wait(seconds)

    def _add(self, tasks: dict[str, Any]) -> None:
        if self._address is None and self._store is None:
            return
        with self._lock:
            self._tasks |= tasks
            if self._idle.is_set():
                self._idle.clear()
                threading.Thread(target=self._work, name="papilio-notes", daemon=True).start()

    @contextlib.contextmanager
    def _connect(self) -> Iterator[Any]:
        """Notes are rare, and an idle connection would not survive a router's new address."""
        if self._address is None:
            yield self._store
        else:
            with Client(*self._address) as client:
                yield Link(client)

    def _work(self) -> None:
        while True:
            with self._lock:
                tasks, self._tasks = self._tasks, {}
                if not tasks:
                    return self._idle.set()
            with contextlib.suppress(RuntimeError), self._connect() as store:
                for key, value in tasks.items():
                    self._carry_out(store, key, value)

    def _carry_out(self, store: Any, key: str, value: Any) -> None:
        name = f"{self._place}/{key}"
        if value is not None:
            signed.write(self._group, store, name, value)
            store.check([name])  # waits for the write
        else:
            with contextlib.suppress(signed.Forged):
                self.found[key] = signed.read(self._group, store, name)
