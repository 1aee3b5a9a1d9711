"""Whom a validator serves, and how it describes the other validators to them."""

import contextlib
import math
import time
from collections.abc import Callable

from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._job import machine
from papilio._membership.invitations.folder import JobFolder
from papilio._miners.rules.registry import Registry
from papilio._miners.rules.sessions import Session

_LONGEST_REASON = 300  # bytes
_MOST_ADDRESSES = 4
_MOST_NOTICES = 256


class Gate:
    def __init__(self, training: DiLoCoTraining, registry: Registry) -> None:
        self.wake: Callable[[], None] = lambda: None
        self.is_full = False
        self.setup = machine.describe(training.job)
        self._job, self._membership, self._registry = training.job, training.membership, registry
        self._noticed: set[int] = set()
        self._revoked = ""
        self._described: tuple = ()
        self._description: dict = {}

    def admits(self, serial: int, public_key: bytes) -> bool:
        """Binds the invitation to that key, if it is the first."""
        assert self._job.group.credentials is not None
        return self._job.group.credentials.admits(serial, public_key)

    def refusal(self, key: int, serial: int, is_new: bool) -> dict | None:
        member, accounts = f"invitation {serial}", self._job.accounts
        if accounts and (why := accounts.convicted.get(member)):
            return {
                "why": why,
                "final": not self._membership.awaits_pardon(member),
                "kind": "banned",
            }
        if is_new and self.is_full and key not in self._registry.seats:
            return {"why": "it has as many miners as its link carries", "final": False}
        return None

    def on_notice(self, session: Session, kind: str, data: bytes) -> None:
        links = self._membership.links
        if kind == "backup" and links and session.key < self._job.group.size:
            links.backups.replace(session.key, data)
        elif kind == "refusal" and len(self._noticed | {session.key}) <= _MOST_NOTICES:
            if session.key not in self._noticed:  # so that miners cannot flood the log
                why = ascii(data[:_LONGEST_REASON].decode(errors="replace"))
                self._membership.say(f"rank {session.key} cannot take part, and reports: {why}")
            self._noticed.add(session.key)

    def validators(self) -> dict | None:
        """The message for the miners, or None if this rank cannot be a home."""
        group, membership = self._job.group, self._membership
        ranks = sorted(set(membership.members) - group.miners() - membership.banned)
        if not membership.joined or group.rank not in ranks:
            return None
        # Members learn over some seconds where they can dial each other.
        if (state := (ranks, group.generation, int(time.monotonic() / 2))) != self._described:
            self._described, self._description = state, self._describe(ranks)
        return self._description

    def _describe(self, ranks: list[int]) -> dict:
        group, links = self._job.group, self._membership.links
        assert links is not None and group.credentials is not None
        view, known, plan = group.view(), links.contacts.mail.links(), group.link_plan()
        with contextlib.suppress(OSError, ValueError):
            self._revoked = JobFolder(group.credentials.owner).recall()[1]
        listed = []
        for rank in ranks:
            link = known.get(view.records[rank], {})
            addresses = link["addresses"][:_MOST_ADDRESSES] if link.get("address") else []
            # Powers of four keep the miners in place when a measurement varies.
            rate = plan.get(rank, (0, 0))[0]
            weight = (
                4 ** round(math.log(rate, 4)) if all(r for r, _ in plan.values()) and rate else 1
            )
            listed.append([rank, weight, addresses])
        own = {"run": view.place, "rank": group.rank, "setup": self.setup}
        return own | {"revoked": self._revoked, "all": listed}
