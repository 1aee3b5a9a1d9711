"""Discovery for groups with links, which needs no store.

A process outside the view sends a heartbeat to each validator, and gets their status in return: the
newest view, the epoch, and whether the script has ended. Members send each other no heartbeats.
A request for admission is a flag in the heartbeat.

If the job met at a store, ``view`` and ``over/RANK`` are also left there, for a restarted rank
that reaches none of the processes of the first view.
"""

import collections
import time
from collections.abc import Callable
from typing import Any

from papilio._backend.group.group import Group
from papilio._backend.group.untrusted import number, parse, ranks_in
from papilio._backend.group.view import View
from papilio._membership.links import mail
from papilio._membership.links.backups import Backups
from papilio._membership.links.contacts import Contacts
from papilio._membership.links.requests import OwnRequest, Requests
from papilio._membership.store.notes import Notes

_BEAT = 0.25  # seconds between heartbeats; all times below are in seconds too
_REPORT = 10.0  # between log lines
_MINERS = 9.0  # for which a missing link to a miner delays a request
_STORE = 2.0  # between looks at the store, and the longest wait for one
_FAREWELL = 0.5  # that the exit waits for its last messages
_VALUES = 2.0  # that a change of job.values waits for the validators' replies
_LONGEST_REASON = 500  # characters

_fetched: dict[tuple[str, str], View] = {}  # views, by this process's record and their place


def on_group(group: Group) -> None:
    """Call it for every new group, once it has begun."""
    for one in Group.find_all(LinkDiscovery):
        if one.contacts.closed:
            one.contacts.close()
            one.contacts.group.discard(LinkDiscovery)
    if group.has_links:
        group.keep(LinkDiscovery, LinkDiscovery(group))


def fetch_view(network: Any, record: str, place: str, timeout: float) -> View | None:
    """The newest view that the process ``record`` knows of the group at ``place``.

    Returns None if it runs no such group. Raises OSError if it gives no valid reply in time.
    """
    try:
        if not (reply := mail.of(network).call(record, f"view {place}", b"", timeout)):
            return None
        view = _fetched[network.record, place] = View.parse(parse(reply), place)
        return view
    except mail.Unserved:
        return None
    except ValueError as error:
        raise ConnectionError(f"the member's reply is invalid: {error}") from None


class LinkDiscovery:
    """Implements ``Discovery``. All threads share the one instance of a group."""

    def __init__(self, group: Group) -> None:
        self.contacts = contacts = Contacts(group)
        self.backups = Backups(contacts)
        self.first_results: bytes | None = None  # as they are sent to a starting rank
        # None for a process that may join, and "" for one that has to wait for its pardon.
        self.why_barred: Callable[[int, str], str | None] = lambda rank, record: None
        self.refusal = ""  # why a validator has said that this process is barred
        self.is_quiet = False  # it sends no heartbeats
        self._notes = Notes(group)
        self._progress = (0, False)
        self._finished: dict[int, list[int]] = {}
        self._beats: collections.Counter = collections.Counter()
        self._outsiders: dict[int, str] = {}
        self._left_in: dict[str, int] = {}  # the view in which a validator has said it is outside
        self._requests = Requests()
        self._own_request = OwnRequest(contacts.rank, contacts.record)
        self._party: list[int] = []  # of this process
        self._parties: dict[int, list[int]] = {}
        self._advances: collections.Counter = collections.Counter()  # by rank
        self._values: tuple[dict | None, dict] = (None, {})  # the latest proposal of any validator
        self._attached = False
        self._next_beat = self._next_report = self._next_look = self._asked_at = 0.0
        fetched = _fetched.pop((contacts.record, contacts.place), None)
        self.invited = self._notes.private
        if fetched and group.is_alone:
            contacts.learn(fetched)
        contacts.serve("beat", self._on_beat)
        contacts.serve("status", self._on_status)
        contacts.serve("start", self._on_start_wanted)
        contacts.serve("values", self._on_values)

    # As a member.

    def _on_start_wanted(self, sender: str, head: dict, data: bytes) -> bytes | None:
        """No reply means "not yet". A group that is not attached keeps no first results."""
        trains = any(one._attached and one.first_results for one in Group.find_all(LinkDiscovery))
        return self.first_results or (b"[]" if trains and not self._attached else None)

    def _on_beat(self, sender: str, head: dict, data: bytes) -> None:
        rank, known = head["rank"], number(head["known"])
        if why := self.why_barred(rank, sender):
            return self.contacts.notify(sender, "status", self._status() | {"barred": why})
        self._outsiders[rank] = sender
        self._beats[rank] += bool(head["attached"])
        if head["asks"] and why is None:
            self._parties[rank] = ranks_in(head.get("party", []), self.contacts.size)
            self._requests.add(time.monotonic(), rank, sender, known)
        self.contacts.notify(sender, "status", self._status(known < self.contacts.view.number))

    def _status(self, with_view: bool = False) -> dict:
        contacts, view = self.contacts, self.contacts.view
        return {
            "known": view.number,
            "view": view.as_dict() if with_view else None,
            "progress": self._progress if contacts.inside else None,
            "advances": self._advances[contacts.rank],
            "finished": self._finished.get(contacts.rank),
        }

    def _listeners(self) -> set[str]:
        """The connected processes that are outside the view."""
        view = self.contacts.view
        records = {*self._outsiders.copy().values(), *view.records}
        records -= {"", self.contacts.record, *self.contacts.members().values()}
        links = self.contacts.mail.links() if records else {}
        return {record for record in records & links.keys() if links[record]["state"] == "up"}

    def requests(self) -> dict[int, str]:
        return self._requests.valid(time.monotonic(), self.contacts.view)

    def party_of(self, rank: int) -> list[int]:
        return self._parties[rank]

    def publish_advance(self) -> None:
        self._advances[self.contacts.rank] += 1

    def publish_view(self, view: View) -> None:
        self.contacts.learn(view)
        # A miner's status is refused anyway, and sending it would link it to new miners.
        if self.contacts.trusts(self.contacts.record):
            for record in self._listeners() | {view.records[rank] for rank in view.fresh}:
                self.contacts.notify(record, "status", self._status(with_view=True))
        self._notes.leave("view", view.as_dict())

    def publish_progress(self, epoch: int, finishing: bool) -> None:
        self._progress = (epoch, finishing)
        for record in self._listeners():
            self.contacts.notify(record, "status", self._status())

    def beats_of(self, rank: int) -> int:
        """Having been a member counts as one, which gives an evicted rank time for its first."""
        return self._beats[rank] + bool(self.contacts.view.records[rank])

    def back_up(self, state: bytes) -> None:
        self.backups.put("own", state)

    def propose_values(self, base: dict, changes: dict) -> None:
        contacts = self.contacts
        if contacts.trusts(contacts.record):
            self._values = (base, dict(changes))
            head = {"base": base, "changes": changes}
            contacts.call_all(contacts.nearest(), "values", head, _VALUES)

    def _on_values(self, sender: str, head: dict, data: bytes) -> None:
        if self.contacts.members().get(head["rank"]) != sender or not self.contacts.trusts(sender):
            raise PermissionError("only a validator that is a member may change job.values")
        changes = dict(head["changes"])
        if not all(text is None or isinstance(text, str) for text in changes.values()):
            raise ValueError("a change of job.values is malformed")
        self._values = (head["base"], changes)

    def proposed_values(self) -> tuple[dict | None, dict]:
        return self._values

    def publish_finished(self, members: list[int]) -> None:
        contacts = self.contacts
        members = [rank for rank in members if contacts.trusts(contacts.view.records[rank])]
        self._finished[contacts.rank] = members
        self._notes.leave(f"over/{contacts.rank}", members)
        connected = {link["record"] for link in contacts.links().values() if link["state"] == "up"}
        everybody = self._listeners() | connected
        contacts.call_all(everybody, "status", self._status(), _FAREWELL)
        self._notes.wait(_FAREWELL)

    # Outside the view.

    @property
    def refused(self) -> bool:
        return bool(self.refusal)

    def _on_status(self, sender: str, head: dict, data: bytes) -> None:
        contacts = self.contacts
        if contacts.view.records[head["rank"]] != sender or not contacts.trusts(sender):
            raise PermissionError("only a validator that was admitted may report on the job")
        if why := head.get("barred"):
            self.refusal = "".join(filter(str.isprintable, str(why)[:_LONGEST_REASON]))
        if head["view"] is not None:
            contacts.learn(View.parse(head["view"], contacts.place))
        if head["finished"] is not None:
            self._finished[head["rank"]] = ranks_in(head["finished"], contacts.size)
        self._advances[head["rank"]] = number(head.get("advances", 0))
        if head["progress"] is None:
            self._left_in[sender] = number(head["known"])
        elif head["known"] == contacts.view.number and not contacts.inside:
            epoch, finishing = head["progress"]
            self._progress = (number(epoch), bool(finishing))

    def beat(self) -> None:
        self._attached = True
        self._poll()

    def _poll(self) -> None:
        contacts, now = self.contacts, time.monotonic()
        if now < self._next_beat or contacts.inside or self.is_quiet:
            return
        self._next_beat = now + _BEAT
        view, links = contacts.view, contacts.links()
        asks = self._own_request.is_unanswered(view) and self._reaches_all(links)
        head = {
            "known": view.number,
            "asks": asks,
            "attached": self._attached,
            "party": self._party,
        }
        connected = {link["record"] for link in links.values() if link["state"] == "up"}
        connected = set(filter(contacts.trusts, connected))
        # A rank that is absent from an outdated view may be a member by now.
        for record in connected or self._listeners():
            contacts.notify(record, "beat", head)
        if not connected:
            self._consult_store(wait=False)

    def _reaches_all(self, links: dict[int, dict]) -> bool:
        """A new member without a link to another one would cost one of the two its place."""
        missing = [rank for rank, link in links.items() if link["state"] not in ("up", "ended")]
        if time.monotonic() > self._asked_at + _MINERS:
            missing = [rank for rank in missing if self.contacts.trusts(links[rank]["record"])]
        if missing and time.monotonic() > self._next_report:
            self._next_report = time.monotonic() + _REPORT
            self.contacts.group.say(
                f"this rank cannot join until it has links to the ranks {missing} "
                f"({links[missing[0]]['why'] or 'no reply'}); check the network of both ends",
            )
        return not missing

    def _consult_store(self, wait: bool) -> None:
        notes, ranks = self._notes, range(self.contacts.size)
        if wait or time.monotonic() > self._next_look:
            self._next_look = time.monotonic() + _STORE
            notes.look_up(["view", *(f"over/{rank}" for rank in ranks)])
        notes.wait(_STORE if wait else 0)
        if view := notes.found.get("view"):
            self.contacts.learn(View.from_dict(view))
        self._finished |= {r: members for r in ranks if (members := notes.found.get(f"over/{r}"))}

    def deserted(self) -> bool:
        """Whether all known validators have certainly ended."""
        return all(link["state"] == "ended" for link in self.contacts.validators().values())

    def has_only_outsiders(self) -> bool:
        """Whether each validator of the newest view has ended or waits for admission itself."""
        current, links = self.contacts.view.number, self.contacts.validators().values()
        return all(
            link["state"] == "ended" or self._left_in.get(link["record"]) == current
            for link in links
        )

    def ask(self, party: list[int]) -> None:
        self._party = party
        self._values = (None, {})  # this process may have missed a later proposal
        self._own_request.make(self.contacts.view)
        self._asked_at = time.monotonic()
        self._next_beat, self._next_report = 0.0, time.monotonic() + _REPORT
        self._poll()

    def admission(self) -> View | None:
        view = self.contacts.view
        return view if self._own_request.close_if_granted(view) else None

    def newest_view(self) -> View:
        self._poll()
        return self.contacts.view

    def progress(self) -> tuple[int, bool]:
        return self._progress

    def advances(self) -> int:
        return self._advances.copy().total()

    def backup(self) -> bytes | None:
        return self.backups.fetch("own")

    def backups_of(self, ranks: list[int]) -> dict[int, tuple[list[int], bytes]]:
        return {rank: backup for rank in ranks if (backup := self.backups.held(rank))}

    def finished(self) -> dict[int, list[int]]:
        if not self.contacts.inside and self.deserted():
            self._consult_store(wait=True)  # the last chance before this rank gives up
        return self._finished.copy()
