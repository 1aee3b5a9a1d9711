"""Watches a rank's place in the job: saves what it has learned, warns, and ends a lost rank."""

import contextlib
import dataclasses
import os
import time
from collections.abc import Callable
from typing import NoReturn

from papilio._backend.group.group import Group
from papilio._backend.runtime._status import EXIT_REFUSED
from papilio._internet.directory import Directory
from papilio._internet.entrance import REVOKED
from papilio._log import logger
from papilio._membership.invitations import addresses
from papilio._membership.invitations.folder import JobFolder

_SETTLE = 3.0  # seconds for which a condition must hold, so that a change of view triggers nothing


def _proxy_address(links: list[dict], own_serial: int) -> str | None:
    """Returns the private address from which several other hosts call, if all callers share it."""
    callers = [
        link
        for link in links
        if link["state"] == "up" and link["serial"] != own_serial
        if link["observed"] and not link["address"]
    ]
    seen = {link["observed"] for link in callers}
    if len(seen) != 1 or len({link["serial"] for link in callers}) < 2:
        return None
    (host,) = seen
    is_theirs = any(
        addresses.split(one)[0] == host for link in callers for one in link["addresses"]
    )
    return None if is_theirs or addresses.scope(host) == addresses.PUBLIC else host


class Monitor:
    """The thread of Directory calls ``tick()``."""

    def __init__(self, directory: Directory, say: Callable[[str], None]) -> None:
        self.world: Group | None = None  # the default group, once it has begun
        self._folder = JobFolder(directory.invitation.owner)
        # On the founder, the ranks of other hosts' validators that may be in a running job.
        self.validators = self._folder.validators() if 0 in directory.invitation.ranks else set()
        self._directory = directory
        self._say = say
        self._saved = directory.known, "", directory.decisions
        self._has_followed = False
        self._due: dict[str, float] = {}

    def tick(self) -> None:
        directory, world = self._directory, self.world
        self._save()
        if world is None:
            return
        place = world.view().place
        inside = world.is_member and not world.is_shut_down
        directory.own = dataclasses.replace(
            directory.own, starts=False, place=place if inside else ""
        )
        if inside and directory.own.rank == 0:
            self._follow_validators(world)
        if directory.is_revoked:
            self._end(REVOKED, EXIT_REFUSED)
        if self._begins("bound", bool(refusal := directory.bound_elsewhere())):
            self._end(refusal, EXIT_REFUSED)
        runs = {heard.place for heard in directory.validators().values()}
        if self._begins("replaced", not inside and bool(runs) and place not in runs):
            self._end("the founder has started the job again; run the same command to join it")
        if self._begins("split", inside and bool(runs - {place})):
            self._say(
                "has met members of ANOTHER RUN of this job, because the founder started again "
                "while it could not reach the first. The runs train separate models; restart the "
                "members of the one that you do not want to keep"
            )
        links = directory.network.links() if inside else []
        last = self._only_reachable_rank(links)
        if self._begins("reachable", last is not None):
            self._say(
                f"warns that only the host of rank {last} accepts connections. If it fails, the "
                "others lose contact; open a port on a second member and pass it as --listen"
            )
        proxy = _proxy_address(links, directory.invitation.serial)
        if self._begins("proxy", proxy is not None):
            self._say(
                f"warns that all members seem to call from {proxy}, so a proxy is in front of this "
                "host. They cannot learn their public addresses here; a member that opens a port "
                "must pass --announce as well as --listen"
            )

    def _follow_validators(self, world: Group) -> None:
        """One that has vanished without leaving may train on beyond a broken network."""
        directory, view = self._directory, world.view()
        met = {heard.rank or 0 for heard in directory.validators().values()}
        gone = {peer.rank for peer in world.peers() if peer.state == "left"}
        # A new run has no predecessor that could be running.
        earlier = self.validators if self._has_followed or view.number != 1 else set()
        current = (earlier | met) - gone - set(directory.invitation.ranks)
        self._has_followed = True
        if current != self.validators:
            self.validators = current
            with contextlib.suppress(OSError):  # _save() reports that
                self._folder.set_validators(current)

    def _begins(self, name: str, holds: bool) -> bool:
        """Returns True once for each period in which the condition holds."""
        if not holds:
            self._due.pop(name, None)
        elif time.monotonic() >= self._due.setdefault(name, time.monotonic() + _SETTLE):
            self._due[name] = float("inf")
            return True
        return False

    def _save(self) -> None:
        directory = self._directory
        try:
            directory.doorkeeper.store()
        except (OSError, ValueError) as error:
            self._say(f"cannot save who has used the invitations ({error}); check PAPILIO_HOME")
        known, revoked, decided = current = directory.known, directory.revoked, directory.decisions
        if current == self._saved:
            return
        changed = {rank: some for rank, some in known.items() if self._saved[0].get(rank) != some}
        self._saved = current
        try:
            self._folder.remember(changed, revoked)
            if decided:  # the ledger takes them from there
                self._folder.add_decisions(decided)
        except (OSError, ValueError) as error:
            self._say(f"cannot save addresses and revocations ({error}); check PAPILIO_HOME")

    def _only_reachable_rank(self, links: list[dict]) -> int | None:
        directory = self._directory
        members, own = directory.members(), directory.invitation.ranks.start
        reached = []  # the first rank of a host, and where another host has dialled it
        for link in links:
            if (heard := members.get(link["record"])) and link["first_slot"] != own:
                reached += [(link["first_slot"], link["address"]), (own, heard.reached)]
        scopes = [(rank, addresses.scope(address)) for rank, address in reached if address]
        widest = max((scope for _, scope in scopes), default=None)
        hosts = {rank for rank, scope in scopes if scope == widest}
        return hosts.pop() if len(hosts) == 1 else None

    def _end(self, why: str, status: int = 1) -> NoReturn:
        """An exception cannot reach the training thread, which would continue alone or wait."""
        try:
            logger.error(f"papilio: rank {self._directory.own.rank} exits: {why}")
        finally:
            os._exit(status)
