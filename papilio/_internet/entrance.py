"""A starting rank joins the running job or, as the founder's rank 0, begins a new run of it."""

import contextlib
import json
import secrets
import time
import zlib
from collections.abc import Callable

from papilio._internet.directory import CALL_TIMEOUT, REDIAL, Directory
from papilio._internet.greeting import PLACE
from papilio._invitations.invitation import FOUNDER
from papilio._links import link_discovery

REVOKED = "the job's owner has revoked this invitation; ask for a new one"
_HOLDER, _BEGIN = "contact/holder", "contact/begin"
_POLL = 0.1  # seconds, like the four below
_ANSWER = 5.0
_FIRST_REPORT = 5.0
_NEXT_REPORT = 60.0
_LISTEN = CALL_TIMEOUT + REDIAL  # in which every living member calls the founder's address


class Refused(Exception):
    """This rank cannot enter the job; the text says why and what to do."""


class RefusedForGood(Refused):
    """A restart of the rank would be refused too."""


def first_view(place: str, records: list[str]) -> dict:
    return {
        "id": zlib.crc32(repr((place, records)).encode()),
        "view": 1,
        "step": 0,
        "records": records,
        "absent": [rank for rank, record in enumerate(records) if not record],
        "fresh": [],
        "returned": [],
        "place": place,
    }


class Entrance:
    def __init__(self, directory: Directory, rank: int, say: Callable[[str], None]) -> None:
        self._directory = directory
        self._rank = rank
        self._say = say
        self._ran_before = bool(directory.known)
        self._offered: dict | None = None
        self._awaited = ""
        self._quiet_since = time.monotonic()
        directory.mail.serve(_HOLDER, self._on_holder)
        directory.mail.serve(_BEGIN, self._on_begin)

    def find_view(self, wanted: int, timeout: float) -> dict:
        """Returns view 1 for the ``wanted`` ranks that begin a run, and view 0 for later ones."""
        began, report_at = time.monotonic(), _FIRST_REPORT
        while not (view := self._offered or self._look(wanted)):
            waited = time.monotonic() - began
            if waited > timeout:
                raise Refused(f"it timed out after {timeout:g} s of waiting for {self._awaited}")
            if waited > report_at:
                report_at += _NEXT_REPORT
                self._say(f"is waiting for {self._awaited}")
            time.sleep(_POLL)
        return view

    def _look(self, wanted: int) -> dict | None:
        directory = self._directory
        if directory.is_revoked:
            raise RefusedForGood(REVOKED)
        if members := directory.validators():
            self._quiet_since = time.monotonic()
            self._awaited = "the connected members to answer"
            for record, heard in sorted(members.items(), key=lambda one: one[1].rank or 0):
                with contextlib.suppress(OSError, ValueError):
                    if view := self._join(record, heard.place):
                        return view
            return None
        settled, outcomes = directory.has_dialled_all(), directory.dialer.outcomes()
        for address, outcome in outcomes.items():
            if outcome.final and settled and not directory.validators():
                raise RefusedForGood(f"the member at {address} refuses it: {outcome.why}")
        if self._rank == 0:
            return self._found(wanted, settled)
        failures = "; ".join(
            f"{one}: {outcomes[one].why if one in outcomes else 'no answer yet'}"
            for one in directory.targets()
        )
        self._awaited = (
            "the founder to begin the job"
            if any(outcome.record for outcome in outcomes.values())
            else f"a member to answer ({failures}). Check that the job is running, or add the "
            "address of a live member with --peer HOST:PORT"
        )
        if directory.members():
            self._awaited = "a validator, because only miners answer; try --peer HOST:PORT"
        return None

    def _join(self, member: str, place: str) -> dict | None:
        directory, question = self._directory, bytes([self._rank])
        holder = directory.mail.call(member, _HOLDER, question, _ANSWER).decode()
        if holder and holder != directory.record:
            self._awaited = "another process with this invitation to end; it does not answer"
            directory.mail.call(holder, _HOLDER, question, _ANSWER)
            raise Refused(
                "another machine is already using this invitation; stop it there, or ask the "
                "job's owner for one invitation per machine"
            )
        view = link_discovery.fetch_view(directory.network, member, place, _ANSWER)
        if view is None or directory.record in view["records"]:  # the founder's offer is under way
            return None
        if len(view["records"]) != directory.invitation.slots:
            raise Refused(f"the running job has --slots {len(view['records'])}; stop it first")
        return view | {"view": 0}

    def _found(self, wanted: int, settled: bool) -> dict | None:
        directory = self._directory
        listens = self._ran_before and time.monotonic() - self._quiet_since < _LISTEN
        if listens or not settled or directory.validators():
            self._awaited = f"members that may still be training (usually {_LISTEN:g} s)"
            return None
        waiting = {
            heard.rank: r for r, heard in reversed(directory.ranks().items()) if heard.starts
        }
        present = (waiting if wanted > 1 else {}) | {0: directory.record}
        if len(present) < wanted:
            self._awaited = f"{wanted} ranks (--wait-for), and has {len(present)} so far"
            return None
        if self._ran_before:
            self._say("found no running member, and starts the job again")
        place = f"papilio/{secrets.token_hex(8)}"
        records = [present.get(rank, "") for rank in range(directory.invitation.slots)]
        for record in filter(None, records[1:]):
            directory.mail.notify(record, _BEGIN, json.dumps([place, records]).encode())
        return first_view(place, records)

    def _on_holder(self, sender: str, payload: bytes) -> bytes:
        """Names the connected process that was the first to claim a rank."""
        (rank,) = payload
        claims = {self._directory.record: self._directory.own} | self._directory.ranks()
        return next((record for record, one in claims.items() if one.rank == rank), "").encode()

    def _on_begin(self, sender: str, payload: bytes) -> None:
        directory = self._directory
        match json.loads(payload):
            case [str(place), list(records)] if (
                directory.mail.links()[sender]["serial"] == FOUNDER
                and PLACE.fullmatch(place)
                and len(records) == directory.invitation.slots
                and all(isinstance(record, str) for record in records)
                and records[self._rank] == directory.record
            ):
                self._offered = first_view(place, records)
