"""How ranks outside the view and the members find each other. Training itself does not need it.

Groups with links use ``link_discovery``, and all others use the store at which they met.
The store's keys below the group's place are ``joins`` (a counter), ``join/N`` (a request), ``view``
(the newest view), ``admit/RANK/RECORD`` (the view that admits a process), ``progress``,
``values`` (the latest change of ``job.values``), ``own/RANK`` (per-rank state), ``advances`` and
``beat/RANK`` (counters), and ``over/RANK`` (a script has ended well). All entries but the counters
are signed.
"""

import base64
import contextlib
import time
from datetime import timedelta
from typing import Any, Protocol

import torch.distributed as dist

from papilio._backend.group import signed
from papilio._backend.group.group import Group
from papilio._backend.group.view import View
from papilio._membership.links.link_discovery import LinkDiscovery
from papilio._membership.store import keeper
from papilio._membership.store.client import Unreachable
from papilio._membership.store.link import Link

_STORE_TIMEOUT = timedelta(seconds=10)
_UNWRITTEN = 60.0  # seconds after which a numbered request without an entry is given up


class Discovery(Protocol):
    """One thread uses an instance. Any call raises RuntimeError if the service is unreachable."""

    def ask(self, party: list[int]) -> None:
        """Requests admission for this process, in one view with those ranks."""

    def requests(self) -> dict[int, str]:
        """The records of the processes whose request has no answer yet, by rank."""

    def party_of(self, rank: int) -> list[int]:
        """As the latest request of that rank names it."""

    def publish_advance(self) -> None:
        """Tells the applicants that long work of this member has advanced."""

    def advances(self) -> int:
        """A number that changes when any member calls ``publish_advance()``."""

    def publish_view(self, view: View) -> None:
        """Also answers the requests of the view's new members."""

    def admission(self) -> View | None:
        """The view that answers the latest request of this process."""

    def newest_view(self) -> View | None:
        """None while the job is in its first view."""

    def publish_progress(self, epoch: int, finishing: bool) -> None: ...
    def progress(self) -> tuple[int, bool]: ...
    def beat(self) -> None: ...
    def beats_of(self, rank: int) -> int: ...
    def back_up(self, state: bytes) -> None: ...
    def backup(self) -> bytes | None: ...
    def backups_of(self, ranks: list[int]) -> dict[int, tuple[list[int], bytes]]:
        """Those that this process can get without waiting for a peer, each with its version."""

    def propose_values(self, base: dict, changes: dict) -> None: ...
    def proposed_values(self) -> tuple[dict | None, dict]: ...
    def publish_finished(self, members: list[int]) -> None: ...
    def finished(self) -> dict[int, list[int]]: ...


def own_connection(store: dist.Store) -> dist.Store:
    """A store client for this thread: a call of another one must not block it, nor be blocked.

    Its keys have no group prefix. On several nodes, all threads share one Link instead.
    """
    store = keeper.shared(store)
    if isinstance(store, Link):
        return store
    clone = getattr(store, "clone", None)
    own = clone() if clone is not None else store
    own.set_timeout(_STORE_TIMEOUT)
    return own


def connect(group: Group, store: dist.Store | None = None) -> Discovery:
    """A group without links uses ``store``, or else a new connection to its own."""
    if linked := group.find(LinkDiscovery):
        return linked
    return StoreDiscovery(group, own_connection(group.store) if store is None else store)


class StoreDiscovery:
    """Discovery through the store at which the group met."""

    def __init__(self, group: Group, store: dist.Store) -> None:
        self._group = group
        self._store = keeper.shared(store)
        self._rank = group.rank
        self._place = group.view().place
        self._seen = 0
        self._unread: dict[int, float] = {}  # request numbers, and when each appeared
        self._asked: dict[int, str] = {}
        self._read_in = self._generation  # the connection that the three above refer to
        self._asked_in: int | None = None  # the connection that has this process's open request
        self._unsent = False
        self._party: list[int] = []  # of this process
        self._parties: dict[int, list[int]] = {}
        self._last: dict[str, Any] = {}

    @property
    def _generation(self) -> int:
        return self._store.generation if isinstance(self._store, Link) else 0

    def _poll(self, key: str) -> Any:
        """Repeats the last value while the first node is away, so that applicants wait for it."""
        with contextlib.suppress(Unreachable):
            self._last[key] = self._read(key)
        return self._last.get(key)

    def _read(self, key: str) -> Any:
        return signed.read(self._group, self._store, f"{self._place}/{key}")

    def _write(self, key: str, value: Any) -> None:
        signed.write(self._group, self._store, f"{self._place}/{key}", value)

    def _count(self, key: str, by: int) -> int:
        return self._store.add(f"{self._place}/{key}", by)

    def ask(self, party: list[int]) -> None:
        self._party = party
        record, self._asked_in = self._group.record, self._generation
        self._unsent = True
        with contextlib.suppress(Unreachable):  # admission() asks again
            self._store.delete_key(f"{self._place}/admit/{self._rank}/{record}")  # an old answer
            request = {"rank": self._rank, "record": record, "party": party}
            self._write(f"join/{self._count('joins', 1)}", request)
            self._unsent = False

    def requests(self) -> dict[int, str]:
        if self._read_in != self._generation:
            self._read_in, self._seen, self._unread, self._asked = self._generation, 0, {}, {}
        count, now = min(self._count("joins", 0), self._seen + 1000), time.monotonic()
        self._unread |= dict.fromkeys(range(self._seen + 1, count + 1), now)
        self._seen = count
        for number, since in list(self._unread.items()):
            try:
                if asked := self._read(f"join/{number}"):
                    self._asked[asked["rank"]] = asked["record"]
                    self._parties[asked["rank"]] = asked["party"]
                elif now - since < _UNWRITTEN:
                    continue
            except signed.Forged as error:
                self._group.say(str(error).removeprefix("papilio: "))
            del self._unread[number]
        # A request counts once, because a rank that is evicted again may not be ready to return.
        for rank, record in list(self._asked.items()):
            key = f"{self._place}/admit/{rank}/{record}"
            if signed.is_authentic(self._group, self._store, key):
                del self._asked[rank]
        return dict(self._asked)

    def party_of(self, rank: int) -> list[int]:
        return self._parties[rank]

    def publish_advance(self) -> None:
        self._count("advances", 1)

    def advances(self) -> int:
        with contextlib.suppress(Unreachable):
            self._last["advances"] = self._count("advances", 0)
        return self._last.get("advances", 0)

    def publish_view(self, view: View) -> None:
        self._write("view", view.as_dict())
        for rank in view.fresh:
            self._write(f"admit/{rank}/{view.records[rank]}", view.as_dict())

    def admission(self) -> View | None:
        if self._unsent:
            self.ask(self._party)
            return None
        view = None
        with contextlib.suppress(Unreachable):
            view = self._read(f"admit/{self._rank}/{self._group.record}")
        if view is not None:
            self._asked_in = None
        elif self._asked_in not in (None, self._generation):
            self.ask(self._party)
        return view and View.from_dict(view)

    def newest_view(self) -> View | None:
        view = self._poll("view")
        return view and View.from_dict(view)

    def publish_progress(self, epoch: int, finishing: bool) -> None:
        self._write("progress", [epoch, finishing])

    def progress(self) -> tuple[int, bool]:
        epoch, finishing = self._poll("progress") or (0, False)
        return epoch, finishing

    def beat(self) -> None:
        self._count(f"beat/{self._rank}", 1)

    def beats_of(self, rank: int) -> int:
        return self._count(f"beat/{rank}", 0)

    def back_up(self, state: bytes) -> None:
        self._write(f"own/{self._rank}", base64.b64encode(state).decode())

    def backup(self) -> bytes | None:
        return self._backup_of(self._rank)

    def _backup_of(self, rank: int) -> bytes | None:
        text = self._read(f"own/{rank}")
        return text and base64.b64decode(text)

    def backups_of(self, ranks: list[int]) -> dict[int, tuple[list[int], bytes]]:
        """While the store is away, it returns the backups that it has read before."""
        with contextlib.suppress(RuntimeError, ValueError):
            for rank in ranks:
                self._last[f"own/{rank}"] = self._backup_of(rank)
        return {rank: ([], data) for rank in ranks if (data := self._last.get(f"own/{rank}"))}

    def propose_values(self, base: dict, changes: dict) -> None:
        self._write("values", [base, changes])

    def proposed_values(self) -> tuple[dict | None, dict]:
        base, changes = self._read("values") or (None, {})
        return base, changes

    def publish_finished(self, members: list[int]) -> None:
        self._write(f"over/{self._rank}", members)

    def finished(self) -> dict[int, list[int]]:
        found = {}
        for rank in range(self._group.size):
            with contextlib.suppress(signed.Forged):
                if members := self._poll(f"over/{rank}"):
                    found[rank] = members
        return found
