"""The processes of a group with links: its newest known view, and mail to and from its ranks."""

import contextlib
import json
import threading
from collections.abc import Callable, Iterable

from papilio._backend.group.group import Group
from papilio._backend.group.untrusted import number, parse
from papilio._backend.group.view import View, is_miner
from papilio._membership.links import mail

# Takes the sender's record, a JSON object with the sender's verified "rank", and further bytes.
Handler = Callable[[str, dict, bytes], bytes | None]


class Contacts:
    """Thread-safe."""

    def __init__(self, group: Group) -> None:
        self.group = group
        self.rank: int = group.rank
        self.size: int = group.size
        self.record: str = group.record
        self.view = view = group.view()
        if group.is_alone:  # its own view calls all others absent
            self.view = view.replace(absent=View.first(view.place, view.records).absent)
        self.place: str = self.view.place
        self._network = group.network()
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
        return self.mail.closed or self.group.is_shut_down

    @property
    def inside(self) -> bool:
        """A busy rank learns of its eviction from a newer view before its backend does."""
        return self.group.is_member and self.rank not in self.view.absent

    def learn(self, view: View) -> None:
        if len(view.records) != self.size:
            raise ValueError("a view belongs to a group of another size")
        with self._lock:
            if view.number > self.view.number:
                self.view = view

    def _on_view_wanted(self, sender: str, payload: bytes) -> bytes | None:
        self.learn(self.group.view())  # a group that follows another one publishes none
        return (
            json.dumps(self.view.as_dict()).encode()
            if self.view.number and not self.closed
            else None
        )

    def members(self) -> dict[int, str]:
        """The records of the other members, by rank."""
        view = self.view
        skipped = {self.rank, *view.absent}
        return {rank: record for rank, record in enumerate(view.records) if rank not in skipped}

    def trusts(self, record: str) -> bool:
        """A miner is believed only in a group that has never had a validator."""
        return not is_miner(record) or all(map(is_miner, filter(None, self.view.records)))

    def validators(self) -> dict[int, dict]:
        """Those of ``links()`` that lead to validators. Without roles, these are all."""
        return {rank: link for rank, link in self.links().items() if self.trusts(link["record"])}

    def links(self) -> dict[int, dict]:
        """The links to the other members, by rank. It starts those that are missing.

        A miner needs none to other miners, so they are left out.
        """
        known, found = self.mail.links(), {}
        is_validator = self.trusts(self.record)
        for rank, record in self.members().items():
            if not (is_validator or self.trusts(record)):
                continue
            state = "ended"
            if record not in known and not self.mail.closed:
                with contextlib.suppress(RuntimeError, ValueError):
                    state = "connecting" if self._network.meet(record) else "ended"
            found[rank] = known.get(record) or {"record": record, "state": state, "why": ""}
        return found

    def nearest(self) -> list[str]:
        """The validators that are connected: those with a direct link first, then by latency."""
        links = [link for link in self.validators().values() if link["state"] == "up"]
        return [link["record"] for link in sorted(links, key=lambda x: (x["relayed"], x["rtt"]))]

    def _require_ticket(self, sender: str, rank: int) -> None:
        if sender not in (tickets := self._tickets):
            tickets = self._tickets = {
                record: range(link["first_slot"], link["first_slot"] + link["slots"])
                for record, link in self.mail.links().items()
                if "slots" in link
            }
        ranks = self.group.global_ranks().items()
        slot = next((slot for slot, local in ranks if local == rank), rank)
        if slot not in tickets[sender]:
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
