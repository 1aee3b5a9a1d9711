"""The thread that talks to a validator's miners. It never waits for a round or for a miner."""

import contextlib
import dataclasses
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from papilio import _version
from papilio._job.transfer.library import Library
from papilio._miners.replay.spool import Spool, Stored
from papilio._miners.rules import messages, workload
from papilio._miners.rules.messages import FIRST_KEY, MOST_RANKS, Claim, Lease, News, Report
from papilio._miners.rules.sessions import Session, Sessions, Upload
from papilio._miners.validator.uploads import Receiver

_LOOK = 0.02  # seconds, like the next two
_PING = 5.0
_SILENCE = 30.0
_FIRST_PINGS = 4  # that follow each other at once


class Gate(Protocol):
    """The server's thread calls it."""

    def admits(self, serial: int, public_key: bytes) -> bool: ...
    def refusal(self, key: int, serial: int, is_new: bool) -> dict | None: ...
    def on_notice(self, session: Session, kind: str, data: bytes) -> None: ...
    def wake(self) -> None: ...


@dataclasses.dataclass
class _Peer:
    session: Session
    receiver: Receiver
    heard: float
    told: tuple | None = None  # the latest news and lease
    ping: tuple[int, float] = (0, 0.0)  # its number, which a miner cannot guess, and its time
    pongs: int = 0


class Server:
    """``changed`` guards the sessions."""

    def __init__(self, port: Any, spool: Spool, library: Library, gate: Gate) -> None:
        self.changed = threading.Condition()
        self.sessions = Sessions()
        self.news = News()
        self.bytes_sent = 0
        self.next_call = 0.0  # the earliest time for a meeting
        self.starts: Mapping[int, Stored] = {}  # it is replaced, and never changed
        self._port, self.spool, self._library, self._gate = port, spool, library, gate
        self._validators = b""  # the message that lists them
        self._peers: dict[int, _Peer] = {}
        self._refused: dict[int, float] = {}  # when to hang up, unless the miner does
        self._outgoing: list[tuple[int, bytes]] = []
        self._next_look = 0.0
        self._closed = False

    def run(self, is_over: Callable[[], bool]) -> None:
        with contextlib.suppress(RuntimeError):  # the engine has ended
            while not (self._closed or is_over()):
                events = self._port.receive(_LOOK / 4 if self.sessions.calls else 5 * _LOOK)
                for at in range(0, len(events) or 1, 16):  # a round may need the lock
                    with self.changed:
                        for event in events[at : at + 16]:
                            self._on_event(*event)
                        self._look(time.monotonic())
                        self._flush()
                if self.sessions.calls and time.monotonic() >= self.next_call:
                    self.sessions.calls = False
                    self._gate.wake()

    def close(self) -> None:
        self._closed = True
        with contextlib.suppress(RuntimeError):
            self._port.close()

    def _flush(self) -> None:
        outgoing, self._outgoing = self._outgoing, []
        with contextlib.suppress(RuntimeError):
            if outgoing:
                self._port.send(outgoing)
                self.bytes_sent += sum(len(message) for _, message in outgoing)

    def _send(self, client: int, kind: str, value: Any, data: bytes = b"") -> None:
        self._outgoing.append((client, messages.pack(kind, value, data)))

    def _end(self, client: int, for_good: bool = False, hangs_up: bool = True) -> None:
        self._peers.pop(client, None)
        self.sessions.close(client, for_good)
        self.changed.notify_all()
        if hangs_up:
            self._refused.pop(client, None)
            self._outgoing.append((client, b""))

    def _refuse(self, client: int, refusal: dict) -> None:
        self._send(client, "refusal", refusal)
        self._end(client, refusal["final"], hangs_up=False)
        self._refused[client] = time.monotonic() + _PING

    # For the thread that runs the rounds.

    def set_validators(self, value: dict | None) -> None:
        """None sends all miners away, because this rank is no member."""
        message = messages.pack("validators", value) if value else b""
        with self.changed:
            if message != self._validators:
                self._validators = message
                for client in list(self._peers):
                    self._outgoing.append((client, message)) if message else self._end(client)
                self._flush()

    def publish(
        self, news: News, lease_of: Callable[[Session], Lease | None], receipt_for: Callable
    ) -> None:
        with self.changed:
            self.news = news
            for client, peer in self._peers.items():
                if peer.session.report is not None:
                    lease, (told, known) = lease_of(peer.session), peer.told or (None, None)
                    if (news, lease) != (told, known):
                        counts = lease and lease.round and lease.round != (known and known.round)
                        receipt = receipt_for(peer.session, lease) if counts else None
                        self._send(client, "news", [news, lease, receipt])
                        peer.told = (news, lease or known)
            self._flush()

    # The server's thread.

    def _on_event(self, client: int, now: float, message: bytes | None, ticket: Any) -> None:
        if message is None:
            return self._end(client)
        try:
            kind, value, data = messages.unpack(message)
            if ticket is not None:
                self._on_hello(client, now, messages.read(tuple[int, int, int], value), *ticket)
            elif peer := self._peers.get(client):
                peer.heard = now
                self._on_message(client, peer, kind, value, data)
        except ValueError:
            self._end(client)
        except OSError:
            self._refuse(client, {"why": "it cannot store an update", "final": False})

    def _on_hello(
        self,
        client: int,
        now: float,
        hello: tuple,
        serial: int,
        first: int,
        slots: int,
        name: str,
        public_key: bytes,
    ) -> None:
        protocol, key, process = hello
        first, slots = (first, slots) if slots else (FIRST_KEY * serial, MOST_RANKS)
        if protocol != messages.PROTOCOL:
            return self._refuse(client, {"why": _version.INSTALL_THIS, "final": True})
        if not first <= key < first + slots:
            raise ValueError("the invitation does not cover that rank")
        if not self._validators:
            return self._refuse(client, {"why": "it is no member of the job now", "final": False})
        if refusal := self._gate.refusal(key, serial, is_new=True):
            return self._refuse(client, refusal)
        if process == messages.CHECK:
            return self._refuse(client, {"why": "", "final": True, "kind": messages.CHECKED})
        if not self._gate.admits(serial, public_key):  # the engine explains it at the next call
            return self._end(client)
        if self.sessions.has_other_program(key, process):
            return self._refuse(client, {"why": messages.IN_USE, "final": False})
        session = self.sessions.all[client] = Session(key, serial, name, process)
        receiver = Receiver(session, range(first, first + slots), self.spool)
        self._peers[client] = peer = _Peer(session, receiver, now)
        self._outgoing.append((client, self._validators))
        self._ping(client, peer)

    def _on_message(self, client: int, peer: _Peer, kind: str, value: Any, data: bytes) -> None:
        session, now, upload = peer.session, peer.heard, None
        if kind == "report":
            self.sessions.on_report(
                session, None if value is None else messages.read(Report, value)
            )
            if session.report is None:
                peer.told = None
            elif peer.told is None:
                peer.told = (self.news, None)
                self._send(client, "news", [self.news, None, None])
            self.changed.notify_all()
        elif kind == "get":
            number, name, index = messages.read(tuple[int, str, int], value)
            (count, part), session.active = self._library.read(name, [index]), now
            self._send(client, "part", [number, count], part)
        elif kind == "claim":
            claim, resends = messages.read(tuple[Claim, bool], value)
            starts = self.starts if self.news.replays else None
            upload, session.active = peer.receiver.on_claim(claim, resends, starts, now), now
        elif kind == "sketches":
            peer.receiver.on_sketches(data, self.news.most_steps + workload.LONGEST_STRIDE)
        elif kind == "piece":
            upload, session.active = peer.receiver.on_piece(data, now), now
        elif kind == "pong":
            self._on_pong(client, peer, value)
        elif kind == "goodbye":
            self._end(client, for_good=True)
        elif kind in ("backup", "refusal"):
            self._gate.on_notice(session, kind, data)
        else:
            raise ValueError("a message has an unknown kind")
        if upload:
            self._on_upload(session, upload, now)

    def _on_upload(self, session: Session, upload: Upload, now: float) -> None:
        self.sessions.on_upload(session, upload, now)
        self.changed.notify_all()

    def _ping(self, client: int, peer: _Peer) -> None:
        peer.ping = (secrets.randbits(48), time.monotonic())
        self._send(client, "ping", peer.ping[0])
        self._flush()

    def _on_pong(self, client: int, peer: _Peer, number: Any) -> None:
        if number == peer.ping[0]:
            session, took = peer.session, peer.heard - peer.ping[1]
            session.round_trip = min(session.round_trip or took, took)
            peer.pongs += 1
            if peer.pongs < _FIRST_PINGS:
                self._ping(client, peer)

    def _look(self, now: float) -> None:
        if now < self._next_look:
            return
        self._next_look = now + 0.5
        for client in [client for client, until in self._refused.items() if now > until]:
            self._end(client)
        for client, peer in list(self._peers.items()):
            if refusal := self._gate.refusal(peer.session.key, peer.session.serial, is_new=False):
                self._refuse(client, refusal)
            elif now - peer.heard > _SILENCE and now - peer.ping[1] < 2 * _PING:
                self._end(client)
            elif now - peer.ping[1] > _PING:
                peer.heard += max(0, now - peer.ping[1] - 2 * _PING)  # this process was stopped
                self._ping(client, peer)
