"""A starting rank joins the running job or, as the founder's rank 0, begins a new run of it."""

import contextlib
import json
import secrets
import time
from collections.abc import Callable

from papilio._backend.group.view import View, is_miner
from papilio._internet.directory import CALL_TIMEOUT, REDIAL, Directory
from papilio._internet.founding import Action, Founding, Observation
from papilio._internet.greeting import PLACE
from papilio._membership.invitations.invitation import FOUNDER
from papilio._membership.links import link_discovery

REVOKED = "the job's owner has revoked this invitation; ask for a new one"
_VALIDATOR = (
    "another validator, because they may still be training beyond its reach. If all of them have "
    "stopped, start one, or pass --wait-for 1 to begin alone"
)
_HOLDER, _BEGIN = "contact/holder", "contact/begin"
_POLL = 0.1  # seconds, like the five below
_ANSWER = 5.0
_FIRST_REPORT = 5.0
_NEXT_REPORT = 60.0
_OWN_RANKS = 60.0
_LISTEN = CALL_TIMEOUT + REDIAL  # in which every living member calls the founder's address


class Refused(Exception):
    """This rank cannot enter the job; the text says why and what to do."""


class RefusedForGood(Refused):
    """A restart of the rank would be refused too."""


class Entrance:
    def __init__(
        self,
        directory: Directory,
        rank: int,
        say: Callable[[str], None],
        needs_validator: bool = False,
    ) -> None:
        """With ``needs_validator``, a founder begins no run before it has reached another one."""
        self._needs_validator = needs_validator
        self._directory = directory
        self._rank = rank
        self._say = say
        self._ran_before = bool(directory.known)
        self._offered: View | None = None
        self._awaited = self._reported = ""
        self._rules = Founding(time.monotonic(), rank, _LISTEN if self._ran_before else 0)
        directory.mail.serve(_HOLDER, self._on_holder)
        directory.mail.serve(_BEGIN, self._on_begin)

    def find_view(self, wanted: int, own: int, timeout: float) -> View:
        """Returns view 1 for the ``wanted`` ranks that begin a run, and view 0 for later ones.

        The founder's ``own`` ranks begin together, because they may share one model.
        """
        began, report_at = time.monotonic(), _FIRST_REPORT
        while not (view := self._offered or self._look(wanted, own)):
            waited = time.monotonic() - began
            own = own if waited < min(_OWN_RANKS, timeout / 2) else 1
            if waited > timeout:
                raise Refused(f"it timed out after {timeout:g} s of waiting for {self._awaited}")
            if self._awaited == _VALIDATOR != self._reported or waited > report_at:
                self._reported = self._awaited
                report_at += _NEXT_REPORT
                self._say(f"is waiting for {self._awaited}")
            time.sleep(_POLL)
        return view

    def _look(self, wanted: int, own: int) -> View | None:
        directory = self._directory
        # A validator that greets after the first of these calls is still seen by the second.
        settled, members = directory.has_dialled_all(), directory.validators()
        outcomes = directory.dialer.outcomes()
        refusals = [f"{at} refuses it: {one.why}" for at, one in outcomes.items() if one.final]
        waiting = {one.rank: r for r, one in reversed(directory.ranks().items()) if one.starts}
        if wanted == 1:  # a waiting validator may have a newer checkpoint than the founder
            waiting = {
                rank: one
                for rank, one in waiting.items()
                if rank in range(own) or (self._ran_before and not is_miner(one))
            }
        present = waiting | {0: directory.record}
        wanted = max(wanted, len({*present, *range(own)}))
        is_cut_off = self._needs_validator and not any(
            one.rank not in directory.invitation.ranks and not is_miner(record)
            for record, one in directory.ranks().items()
        )
        seen = Observation(
            directory.is_revoked, settled, bool(members), bool(refusals), len(present), is_cut_off
        )
        match self._rules.look(time.monotonic(), seen, wanted):
            case Action.REVOKED:
                raise RefusedForGood(REVOKED)
            case Action.REFUSED:
                raise RefusedForGood(f"the member at {refusals[0]}")
            case Action.JOIN:
                self._awaited = "the connected members to answer"
                for record, heard in sorted(members.items(), key=lambda one: one[1].rank or 0):
                    with contextlib.suppress(OSError, ValueError):
                        if view := self._join(record, heard.place):
                            return view
            case Action.FOUND:
                return self._found(present)
            case Action.LISTEN:
                self._awaited = f"members that may still be training (usually {_LISTEN:g} s)"
            case Action.AWAIT_VALIDATOR:
                self._awaited = _VALIDATOR
            case Action.AWAIT_RANKS:
                self._awaited = f"{wanted} ranks (--wait-for or -n), and has {len(present)} so far"
            case Action.AWAIT_OTHERS:
                self._awaited = self._describe_wait()
        return None

    def _describe_wait(self) -> str:
        directory, outcomes = self._directory, self._directory.dialer.outcomes()
        if directory.members():
            return "a validator, because only miners answer; try --peer HOST:PORT"
        failures = "; ".join(
            f"{one}: {outcomes[one].why if one in outcomes else 'no answer yet'}"
            for one in directory.targets()
        )
        return (
            "the founder to begin the job"
            if any(outcome.record for outcome in outcomes.values())
            else f"a member to answer ({failures}). If the job is running, add the "
            "address of a live member with --peer HOST:PORT"
        )

    def _join(self, member: str, place: str) -> View | None:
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
        if view is None or directory.record in view.records:  # the founder's offer is under way
            return None
        if len(view.records) != directory.invitation.slots:
            raise Refused(f"the running job has --slots {len(view.records)}; stop it first")
        return view.replace(number=0)

    def _found(self, present: dict[int | None, str]) -> View:
        directory = self._directory
        if self._ran_before:
            self._say("found no running member, and starts the job again")
        place = f"papilio/{secrets.token_hex(8)}"
        records = [present.get(rank, "") for rank in range(directory.invitation.slots)]
        for record in filter(None, records[1:]):
            directory.mail.notify(record, _BEGIN, json.dumps([place, records]).encode())
        return View.first(place, records)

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
                self._offered = View.first(place, records)
