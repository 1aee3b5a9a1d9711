"""Finds a job's processes, and exchanges addresses, deaths, bindings and the owner's decisions."""

import contextlib
import dataclasses
import math
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from papilio import _native
from papilio._backend.group.view import is_miner
from papilio._backend.runtime import _gpus
from papilio._internet.dialer import Dialer
from papilio._internet.doorkeeper import Doorkeeper
from papilio._internet.greeting import Greeting
from papilio._membership.invitations import addresses, bindings, decisions, revocations
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.invitations.invitation import Invitation
from papilio._membership.links import mail

CALL_TIMEOUT = 12.0  # seconds that cover one call and the greetings after it
REDIAL = 2.0  # seconds between calls, as in the next line
_SLOW_REDIAL = 30.0  # for old addresses, once nobody has answered for that long
_TICK = 0.25
_POLL = 0.05
_REST = 0.005  # per peer
_GREETING, _ENDED = "contact/greeting", "contact/ended"
BINDINGS, MEASURE, RATE = "contact/bindings", "contact/measure", "contact/rate"
# Commands such as `papilio doctor` need only these, which carry no data and bind no invitation.
_OF_VISITORS = (_GREETING, _ENDED, MEASURE, RATE)
_ENDED_PURPOSE = b"papilio process ended 1\0"
_SIGNATURE = 64  # bytes


@dataclasses.dataclass
class Peer:
    link: dict
    probes: Dialer  # calls the peer back, to learn whether it can be dialled
    heard: Greeting | None = None
    told: Greeting | None = None
    told_bindings: bindings.Table = dataclasses.field(default_factory=dict)


class Directory:
    """Starts this process's engine, and a thread that runs until the engine ends."""

    def __init__(
        self, invitation: Invitation, settings: Any, seed: bytes, extra: Sequence[str] = ()
    ) -> None:
        self.invitation = invitation
        folder = JobFolder(invitation.owner)
        self.known, stored = folder.recall()
        self.decisions = folder.decisions()
        self.revoked = revocations.newest(stored, invitation.revoked)
        serials = revocations.verify(invitation.owner, self.revoked)
        self.is_revoked = invitation.serial in serials
        self.own = Greeting()
        _gpus.install()
        self.network = _native.load().open_network(
            settings, invitation.owner, invitation.ticket, invitation.seed, seed, True
        )
        self.network.revoke(serials)
        self.record: str = self.network.record
        self.doorkeeper = Doorkeeper(invitation, seed, self.network)
        self._admitted: set[str] = set()
        self.mail = mail.of(self.network)
        self.mail.admits = lambda sender, topic: topic in _OF_VISITORS or self._admits(sender)
        self.dialer = Dialer(self.network)
        self._seed = seed
        self._extra = list(extra)
        self._peers: dict[str, Peer] = {}  # by record, in the order of their arrival
        self._own_notices: list[bytes] = []
        self._ended: set[str] = set()
        self._last_member = time.monotonic()
        self._lock = threading.RLock()
        self._wake = threading.Event()

    def start(self, on_tick: Callable[[], None] = lambda: None) -> None:
        self.mail.serve(BINDINGS, self._on_bindings)
        self.mail.serve(_GREETING, self._on_greeting)
        self.mail.serve(_ENDED, self._on_ended)
        self.mail.spawn(self._run, on_tick)

    def close(self) -> None:
        self.wake()
        with contextlib.suppress(RuntimeError):
            self.network.close()
        self.mail.close()

    def wake(self) -> None:
        self._wake.set()

    @property
    def _given(self) -> list[str]:
        """The founder's private address is a last resort, because it leads to some other device in
        every network but its own."""
        founder, outcomes = self.invitation.founder, self.dialer.outcomes()
        widest = max(map(addresses.scope, founder), default=addresses.PUBLIC)
        main = [one for one in founder if addresses.scope(one) == widest]
        failed = all(one in outcomes and not outcomes[one].record for one in main)
        return [*self._extra, *(founder if failed else main)]

    def targets(self) -> list[str]:
        with self._lock:
            known = [address for some in self.known.values() for address in some]
        return list(dict.fromkeys([*self._given, *self.invitation.members, *known]))

    def ranks(self) -> dict[str, Greeting]:
        """Returns the connected processes that run a rank, by record and oldest first."""
        with self._lock:
            return {
                record: peer.heard
                for record, peer in self._peers.items()
                if peer.heard and peer.heard.rank is not None and peer.link["state"] == "up"
            }

    def members(self) -> dict[str, Greeting]:
        """Returns those of ``ranks()`` that are in a running job."""
        return {record: heard for record, heard in self.ranks().items() if heard.place}

    def validators(self) -> dict[str, Greeting]:
        """Returns those of ``members()`` whose word on the job counts."""
        return {record: heard for record, heard in self.members().items() if not is_miner(record)}

    def bound_elsewhere(self) -> str:
        """Returns the refusal if validators know another key, and none accepts this one."""
        if any(one.rank not in self.invitation.ranks for one in self.validators().values()):
            return ""
        outcomes = self.dialer.outcomes().values()
        return next((one.why for one in outcomes if one.final and bindings.REFUSAL in one.why), "")

    def has_dialled_all(self) -> bool:
        """Whether every address has failed or answered, and every validator has sent a greeting."""
        outcomes = self.dialer.outcomes()
        with self._lock:
            settled = {"", self.record}
            settled |= {r for r, peer in self._peers.items() if peer.heard or is_miner(r)}
            if any(p.link["state"] == "up" and r not in settled for r, p in self._peers.items()):
                return False
        return all(one in outcomes and outcomes[one].record in settled for one in self.targets())

    def report_ended(self, record: str) -> None:
        """Tells all peers that this process, which had our key, is dead. Call it before start()."""
        signature = _native.load().sign(self._seed, _ENDED_PURPOSE + record.encode())
        self._own_notices.append(signature + record.encode())
        self.network.declare_ended(record)

    def _run(self, on_tick: Callable[[], None]) -> None:
        with contextlib.suppress(RuntimeError):  # the engine has ended
            while not self.mail.closed:
                self._wake.clear()
                on_tick()
                with self._lock:
                    self._refresh()
                    self._redial()
                    for record, peer in self._peers.items():
                        self._greet(record, peer)
                # A pass takes time for each peer, and each peer's greeting asks for one.
                time.sleep(_REST * len(self._peers))
                self._wake.wait((_TICK if self.own.place else _POLL) * max(1, len(self._peers) / 4))

    def _refresh(self) -> None:
        links = {link["record"]: link for link in self.network.links()}
        # A link that has ended is listed only for a while.
        self._peers = {record: peer for record, peer in self._peers.items() if record in links}
        self._ended.intersection_update(links)
        self._admitted.intersection_update(links)
        for record, link in links.items():
            if link["state"] == "ended":
                self._peers.pop(record, None)
                self.is_revoked |= "revoked this invitation" in link["why"] and not is_miner(record)
            elif record in self._peers:
                self._peers[record].link = link
            elif link["state"] != "connecting":
                self._peers[record] = Peer(link, Dialer(self.network))

    def _redial(self) -> None:
        members, now = self.validators(), time.monotonic()
        if members:
            self._last_member = now
        # A restarted founder cannot dial members behind NAT, so they keep calling it.
        if not members or all(one.rank != 0 for one in [self.own, *members.values()]):
            connected = {self.record, *self.ranks()}
            done = {a for a, last in self.dialer.outcomes().items() if last.record in connected}
            self.dialer.start(set(self._given) - done, REDIAL)
            if not members:
                pause = REDIAL if now - self._last_member < _SLOW_REDIAL else _SLOW_REDIAL
                self.dialer.start(set(self.targets()) - done, pause)

    def _greet(self, record: str, peer: Peer) -> None:
        reached = self._probe(peer)
        # A miner that remembered other miners would call all of them at its next start.
        wanted = peer.link["state"] == "up" and not (is_miner(record) and is_miner(self.record))
        if wanted and peer.heard and peer.heard.rank is not None:
            usable = sorted({reached, peer.heard.announced} - {""}) if reached else []
            self.known = self.known | {peer.heard.rank: usable}
        greeting = dataclasses.replace(
            self.own, reached=reached, revoked=self.revoked, decisions=self.decisions
        )
        if peer.told is None:
            for notice in self._own_notices:
                self.mail.notify(record, _ENDED, notice)
        if self.own.rank is not None and not self.invitation.miner:
            self._tell_bindings(record, peer)
        if peer.told != greeting:
            peer.told = greeting
            self.mail.notify(record, _GREETING, greeting.encode())

    def _tell_bindings(self, record: str, peer: Peer) -> None:
        table, told = self.doorkeeper.table, peer.told_bindings
        if told is table or not peer.heard or peer.heard.rank is None:
            return
        news = [one for serial, one in table.items() if told.get(serial) != one]
        some = news[: bindings.PER_MESSAGE]
        if not some or self.mail.notify(record, BINDINGS, bindings.encode(some)):
            peer.told_bindings = table if some == news else bindings.merged(told, some)

    def _admits(self, record: str) -> bool:
        if record not in self._admitted:
            link = self.mail.links().get(record, {})
            if "key" not in link or not self.doorkeeper.admits(link["serial"], link["key"]):
                return False
            self._admitted.add(record)
            self.wake()
        return True

    def _on_bindings(self, sender: str, payload: bytes) -> None:
        self.doorkeeper.on_told(payload, self.mail.links()[sender]["serial"], is_miner(sender))
        self.wake()

    def _probe(self, peer: Peer) -> str | None:
        """Dials only the IP address that the peer has called from, never one that it names."""
        link = peer.link
        host = addresses.join(link["observed"], 0).removesuffix("0")
        if link["address"].startswith(host) or self.own.rank is None:
            return link["address"]
        targets = {one for one in link["addresses"] if one.startswith(host)}
        peer.probes.start(targets, math.inf)
        failed = {a for a, last in peer.probes.outcomes().items() if last.record != link["record"]}
        return link["address"] or ("" if targets <= failed else None)

    def _on_greeting(self, sender: str, payload: bytes) -> None:
        with self._lock:
            if sender not in self._peers:
                self._refresh()
            if (peer := self._peers.get(sender)) is None:
                return
            first, count = peer.link["first_slot"], peer.link["slots"]
            heard = Greeting.decode(payload, range(first, first + count), self.invitation.owner)
            if heard.rank is not None and not self._admits(sender):
                return
            serials = revocations.verify(self.invitation.owner, heard.revoked)
            if peer.heard is None:
                peer.told = None  # ours may have arrived before the peer served the topic
            peer.heard = heard
            self.decisions = decisions.newest([*self.decisions, *heard.decisions])
            if revocations.newest(self.revoked, heard.revoked) != self.revoked:
                self.revoked = heard.revoked
                self.is_revoked |= self.invitation.serial in serials
                self.network.revoke(serials)
        self.wake()

    def _on_ended(self, sender: str, notice: bytes) -> None:
        signature, text = notice[:_SIGNATURE], notice[_SIGNATURE:]
        record = text.decode()
        key = next(
            (one.get("key") for one in self.network.links() if one["record"] == record), None
        )
        if not key or record in self._ended:
            return
        if not _native.load().verify(key, _ENDED_PURPOSE + text, signature):
            raise ValueError("only its own host can report that a process has ended")
        self._ended.add(record)
        self.network.declare_ended(record)
        for other in self.ranks().keys() - {sender, record}:
            self.mail.notify(other, _ENDED, notice)


def wait_for(condition: Callable[[], object], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not (met := bool(condition())) and time.monotonic() < deadline:
        time.sleep(_POLL)
    return met
