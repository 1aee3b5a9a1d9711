"""The processes of a group with links: its newest known view, and mail to and from its ranks."""

import contextlib
import json
import threading
from collections.abc import Callable, Iterable
from typing import Any

from papilio._group.exchange import group_ranks, is_member
from papilio._group.roles import is_miner
from papilio._links import mail

# Takes the sender's record, a JSON object with the sender's verified "rank", and further bytes.
Handler = Callable[[str, dict, bytes], bytes | None]

_MOST_RANKS = 256
_LONGEST_RECORD = 512


def number(value: Any, limit: int = 1 << 63) -> int:
    """Checks a number from the network."""
    if type(value) is not int or not 0 <= value < limit:
        raise ValueError(f"a message has no number below {limit} where one is expected")
    return value


def ranks_in(values: Any, size: int) -> list[int]:
    if not isinstance(values, list) or len(values) > size:
        raise ValueError("a message has a malformed list of ranks")
    return [number(value, size) for value in values]


def parse(text: bytes) -> Any:
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("a message is nested too deeply") from None


def checked_view(view: Any, place: str) -> dict:
    """Raises ValueError unless this is a well-formed view of the group at ``place``."""
    if not isinstance(view, dict) or view.get("place") != place:
        raise ValueError("a view belongs to another group")
    records = view.get("records")
    if not isinstance(records, list) or not 0 < len(records) <= _MOST_RANKS:
        raise ValueError("a view has a malformed list of records")
    sets = {key: ranks_in(view.get(key), len(records)) for key in ("absent", "fresh", "returned")}
    for rank, record in enumerate(records):
        least = rank not in sets["absent"]
        if not isinstance(record, str) or not least <= len(record) <= _LONGEST_RECORD:
            raise ValueError(f"a view has a malformed record for rank {rank}")
    numbers = {key: number(view.get(key), 1 << 32) for key in ("id", "view")}
    return {**numbers, **sets, "step": number(view.get("step")), "records": records, "place": place}


class Contacts:
    """Thread-safe. ``view`` is replaced, but never changed."""

    def __init__(self, backend: Any) -> None:
        self.backend = backend
        self.rank: int = backend.rank()
        self.size: int = backend.size()
        self.record: str = backend._record
        self.view: dict = backend._membership()
        if backend._alone:  # its own view calls all others absent
            self.view["absent"] = [r for r, record in enumerate(self.view["records"]) if not record]
        self.place: str = self.view["place"]
        self._network = backend._network()
        self.mail = mail.of(self._network)
        self._lock = threading.Lock()
        self._tickets: dict[str, range] = {}
        self._topics = {"view"}
        self.mail.serve(f"view {self.place}", self._on_view_wanted)

    def close(self) -> None:
        for topic in self._topics:
            self.mail.serve(f"{topic} {self.place}", None)

    @property
    def closed(self) -> bool:
        return self.mail.closed or self.backend._is_shut_down

    @property
    def inside(self) -> bool:
        """A busy rank learns of its eviction from a newer view before its backend does."""
        return is_member(self.backend) and self.rank not in self.view["absent"]

    def learn(self, view: dict) -> None:
        if len(view["records"]) != self.size:
            raise ValueError("a view belongs to a group of another size")
        with self._lock:
            if view["view"] > self.view["view"]:
                self.view = view

    def _on_view_wanted(self, sender: str, payload: bytes) -> bytes | None:
        self.learn(self.backend._membership())  # a group that follows another one publishes none
        return json.dumps(self.view).encode() if self.view["view"] and not self.closed else None

    def members(self) -> dict[int, str]:
        """The records of the other members, by rank."""
        view = self.view
        skipped = {self.rank, *view["absent"]}
        return {rank: record for rank, record in enumerate(view["records"]) if rank not in skipped}

    def trusts(self, record: str) -> bool:
        """A miner is believed only in a group that has never had a validator."""
        return not is_miner(record) or all(map(is_miner, filter(None, self.view["records"])))

    def validators(self) -> dict[int, dict]:
        """Those of ``links()`` that lead to validators. Without roles, these are all."""
        return {rank: link for rank, link in self.links().items() if self.trusts(link["record"])}

    def links(self) -> dict[int, dict]:
        """The links to the other members, by rank. It starts those that are missing."""
        known, found = self.mail.links(), {}
        for rank, record in self.members().items():
            state = "ended"
            if record not in known and not self.mail.closed:
                with contextlib.suppress(RuntimeError, ValueError):
                    self._network.meet(record)
                    state = "connecting"
            found[rank] = known.get(record) or {"record": record, "state": state, "why": ""}
        return found

    def nearest(self) -> list[str]:
        """The validators that are connected: those with a direct link first, then by latency."""
        links = [link for link in self.validators().values() if link["state"] == "up"]
        return [link["record"] for link in sorted(links, key=lambda x: (x["relayed"], x["rtt"]))]

    def _require_ticket(self, sender: str, rank: int) -> None:
        if sender not in self._tickets:
            link = self.mail.links()[sender]
            self._tickets[sender] = range(link["first_slot"], link["first_slot"] + link["slots"])
        ranks = group_ranks(self.backend._group_name).items()
        slot = next((slot for slot, local in ranks if local == rank), rank)
        if slot not in self._tickets[sender]:
            raise PermissionError(f"the sender's invitation does not cover rank {slot}")

    def serve(self, topic: str, handler: Handler | None) -> None:
        """The handler gets only messages whose sender may fill the rank that it names."""

        def checked(sender: str, payload: bytes) -> bytes | None:
            text, _, data = payload.partition(b"\n")
            head = parse(text)
            self._require_ticket(sender, number(head["rank"], self.size))
            return handler(sender, head, data) if handler else None

        self._topics.add(topic)
        self.mail.serve(f"{topic} {self.place}", checked if handler else None)

    def _pack(self, head: dict, data: bytes = b"") -> bytes:
        return json.dumps({"rank": self.rank, **head}).encode() + b"\n" + data

    def notify(self, record: str, topic: str, head: dict) -> None:
        self.mail.notify(record, f"{topic} {self.place}", self._pack(head))

    def call(self, record: str, topic: str, head: dict, data: bytes = b"") -> bytes:
        """Calls a member. Raises OSError, at the latest when a view without it is known."""
        return self.mail.call(
            record,
            f"{topic} {self.place}",
            self._pack(head, data),
            60.0,
            lambda: not self.closed and record in self.members().values(),
        )

    def call_all(
        self, records: Iterable[str], topic: str, head: dict, timeout: float
    ) -> dict[str, bytes]:
        """Returns the replies that have come in time."""
        return self.mail.call_all(records, f"{topic} {self.place}", self._pack(head), timeout)
