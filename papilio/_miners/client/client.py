"""Keeps a miner connected to its home and a standby, and uploads until an update is resolved.

All methods belong to the thread of one event loop, which many clients may share. It needs no torch.
"""

import asyncio
import collections
import contextlib
import random
import secrets
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from papilio import _native
from papilio._job.transfer.library import Missing
from papilio._membership.invitations import addresses, revocations
from papilio._membership.invitations.invitation import Invitation
from papilio._miners.rules import follower, messages
from papilio._miners.rules.messages import Claim, Lease, News, Report
from papilio._miners.transport.wire import Connection

_SILENCE = 20.0  # seconds; validators send a ping every five
_DIAL = 10.0  # seconds, including the handshake
_PAUSES = (0.25, 30.0)  # the least and most seconds between calls to one validator
_SEARCH_PAUSE = 4.0  # the most, while this miner has no connection at all
_MOST_CONNECTIONS = 4
_SKETCHES = 128 << 10  # bytes in one message


class Refusal(NamedTuple):
    why: str
    kind: str  # "banned", "restarted", "checked" or ""


class _Upload(NamedTuple):
    claim: Claim
    pieces: Sequence[bytes]
    previous: Sequence[bytes]  # the update that it continues, if an audit needs that
    sketches: bytes


class Client:
    def __init__(
        self,
        invitation: Invitation,
        seed: bytes,
        key: int,
        known: Sequence[str] = (),
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """``known`` has further addresses of validators."""
        self.news, self.run = News(), ""
        self.lease: Lease | None = None
        self.receipts: collections.deque[dict] = collections.deque(maxlen=1024)
        self.home: Connection | None = None
        self.refusal: Refusal | None = None
        self.failures: dict[str, str] = {}  # the latest reason, by address
        self.addresses: dict[int, list[str]] = {}  # of the validators
        self.setups: dict[int, dict[str, str]] = {}  # the same
        self.connections: set[Connection] = set()
        self.encoded = asyncio.Event()  # set it after further parts of the upload are there
        self._receipted = 0  # a round
        self._sent = 0  # bytes, on connections that have ended
        self._invitation, self._on_change = invitation, on_change
        self._context = _native.keys().TlsContext(
            invitation.owner, invitation.ticket, invitation.seed, seed
        )
        self._revoked = set(revocations.verify(invitation.owner, invitation.revoked))
        self._key = key
        self._program = secrets.randbits(36)
        self._starts = 0
        self.begin_anew()
        others = [*invitation.founder[:1], *invitation.members]
        random.shuffle(others)  # so that not all miners call the founder first
        self._seeds = list(dict.fromkeys([*known, *others, *invitation.founder[1:]]))
        self._ranking: list[int] = []
        self._calls: dict[int, asyncio.Task] = {}  # by rank, or under -1 for any validator
        self._retries: dict[int, tuple[int, float]] = {}  # the failures, and when to call again
        self._former: Connection | None = None  # stays the home until the next one has answered
        self._report = Report()
        self._upload: _Upload | None = None
        self._uploading: asyncio.Task | None = None
        self._delivered: Connection | None = None  # it has the last update
        self._changed = asyncio.Event()

    @property
    def sent(self) -> int:
        return self._sent + sum(one.sent for one in self.connections.copy())

    async def serve(self) -> None:
        """Runs until it is cancelled."""
        loop = asyncio.get_running_loop()
        try:
            while True:
                self._changed.clear()
                self._maintain(time.monotonic())
                alarm = loop.call_later(1.0 if self.home else _PAUSES[0], self._changed.set)
                await self._changed.wait()
                alarm.cancel()
        finally:
            for task in [*self._calls.values(), *filter(None, [self._uploading])]:
                task.cancel()
            for connection in self.connections.copy():
                connection.close("the miner has ended", flush=True)

    def begin_anew(self) -> None:
        """Connects like a new process, for which the validators forget all data and uploads."""
        self._starts += 1
        process = self._program * messages.STARTS + self._starts % messages.STARTS
        self._hello = messages.pack("hello", [messages.PROTOCOL, self._key, process])
        for connection in self.connections.copy():
            connection.close("this miner begins anew")

    def only_check(self) -> None:
        """Only asks whether it would be admitted, which does not bind the invitation."""
        self._hello = messages.pack("hello", [messages.PROTOCOL, self._key, messages.CHECK])

    def tell(self, kind: str, value: Any = None, data: bytes = b"") -> None:
        """To both validators, without any guarantee."""
        for connection in self._up().values():
            connection.send(kind, value, data)

    def report(self, report: Report) -> None:
        if report.stage != self._report.stage:
            self.lease = None
        if report != self._report and self.home:
            self.home.send("report", report)
        self._report = report

    # Connections.

    def _up(self) -> dict[int, Connection]:
        return {one.rank: one for one in self.connections if one.rank >= 0}

    def _maintain(self, now: float) -> None:
        for connection in self.connections.copy():
            if now - connection.heard > (_SILENCE if connection.rank >= 0 else _DIAL):
                connection.close("it does not answer")
            elif connection.rank >= 0 and connection.rank not in self._ranking:
                connection.close("it has left the job")
        if self.refusal:
            return
        up = self._up()
        best = [up[rank] for rank in self._ranking if rank in up][:2]
        if best and not (self.home and (self._upload or self._former)):
            ranks = [connection.rank for connection in best]
            self._move(up[follower.choose_home(ranks, self.news, self.lease)])
        for connection in set(up.values()) - {*best, self.home, self._former}:
            connection.close("another validator takes its place", flush=True)
        ranks = self._ranking if up else [-1]
        possible = [r for r in ranks if r in up or now >= self._retries.get(r, (0, 0))[1]]
        for rank in possible[:2]:
            room = len(self._up()) + len(self._calls) < _MOST_CONNECTIONS
            if room and rank not in up and rank not in self._calls:
                self._calls[rank] = asyncio.ensure_future(self._call(rank))

    async def _call(self, rank: int) -> None:
        failures = self._retries.get(rank, (0, 0))[0]
        everybody = [*self._seeds, *(one for some in self.addresses.values() for one in some)]
        choices = list(dict.fromkeys(everybody)) if rank < 0 else self.addresses[rank]
        address = choices[failures % len(choices)]
        connection = Connection(self._context.dial(), self._revoked, self._hello, self._on_message)
        connection.address = address
        self.connections.add(connection)
        try:
            loop = asyncio.get_running_loop()
            dial = loop.create_connection(lambda: connection, *addresses.split(address))
            await asyncio.wait_for(dial, _DIAL / 2)
            await connection.answered.wait()
        # An exiting interpreter refuses the lookup of a name with a RuntimeError.
        except (OSError, asyncio.TimeoutError, UnicodeError, RuntimeError) as error:
            connection.close(str(error) or "it does not answer")
        finally:
            del self._calls[rank]
            self._changed.set()
        if connection.rank >= 0 and rank in (-1, connection.rank):
            self._retries.pop(rank, None)
            self.failures.pop(address, None)
        else:
            self.failures[address] = connection.why or "another validator answers"
            least, most = _PAUSES[0], _PAUSES[1] if rank >= 0 else _SEARCH_PAUSE
            pause = min(most, least * 2 ** min(failures // len(choices), 10))
            self._retries[rank] = (failures + 1, time.monotonic() + pause * random.uniform(0.5, 1))

    def _move(self, home: Connection) -> None:
        if home is not self.home:
            self._former, self.home = self.home, home
            home.send("report", self._report)
            self._start_upload()

    def _on_message(self, connection: Connection, kind: str, value: Any) -> None:
        if kind == "news":
            self._on_news(connection, *value)
        elif kind == "validators":
            self._on_validators(connection, value)
        elif kind == "refusal":
            if value["final"]:
                self.refusal = Refusal(str(value["why"]), str(value.get("kind", "")))
            connection.close(str(value["why"]))
        elif kind == "end":
            self._sent += connection.sent
            self.connections.discard(connection)
            self._former = None if connection in (self._former, self.home) else self._former
            self.home = None if connection is self.home else self.home
            if connection.rank >= 0:  # a validator that hangs up must not be called all the time
                self._retries[connection.rank] = (0, time.monotonic() + _PAUSES[0])
        self._changed.set()
        self._on_change()

    def _on_validators(self, connection: Connection, value: dict) -> None:
        if self.run not in ("", value["run"]):
            self.refusal = Refusal("the founder has started the job again", "restarted")
            return connection.close(self.refusal.why)
        self._revoked.update(revocations.verify(self._invitation.owner, value["revoked"]))
        rank = value["rank"]
        if connection.rank < 0 and rank in self._up():
            return connection.close("it is connected already")
        self.run, connection.rank = value["run"], rank
        self.setups[rank] = dict(value["setup"])
        connection.answered.set()
        # A private address of the validators' network would lead elsewhere in this one.
        scope, weights = addresses.scope(connection.address), {}
        for other, weight, listed in value["all"]:
            usable = [addresses.normalize(one) for one in listed if addresses.scope(one) >= scope]
            first = [connection.address] if other == rank else []
            first += self._invitation.founder if other == 0 else []
            known = self.addresses.get(other, [])[:1]
            if found := list(dict.fromkeys([*first[:1], *usable, *known, *first])):
                self.addresses[other], weights[other] = found, weight
        self._ranking = follower.ranking(self._invitation.serial, weights)

    def _on_news(self, connection: Connection, news: Any, lease: Any, receipt: Any) -> None:
        news = messages.read(News, news)
        if news[:3] >= self.news[:3]:  # the other validator may be a moment behind
            self.news = news
        if lease is not None and news.stage == self._report.stage:
            lease = messages.read(Lease, lease)
            self.lease = (
                lease if not self.lease or lease.version > self.lease.version else self.lease
            )
        if receipt is not None and receipt["round"] != self._receipted:  # a new home signs again
            self._receipted = receipt["round"]
            self.receipts.append(receipt)
        if connection is self.home and self._former:
            self._former.send("report", None)
            self._former = None

    # Transfers.

    def upload(
        self,
        claim: Claim,
        pieces: Sequence[bytes],
        previous: Sequence[bytes] = (),
        sketches: bytes = b"",
    ) -> None:
        """Sends it to each home, until ``end_upload()``. It waits for pieces that are empty."""
        self._upload = _Upload(claim, pieces, previous, sketches)
        self._start_upload()

    def end_upload(self) -> None:
        self._upload = None
        self._start_upload()
        self._changed.set()

    def _start_upload(self) -> None:
        if self._uploading:
            self._uploading.cancel()
        self._uploading = None
        if self._upload and self.home:
            self._uploading = asyncio.ensure_future(self._send(self.home, self._upload))

    async def _send(self, home: Connection, upload: _Upload) -> None:
        previous = () if self._delivered is home else upload.previous
        self._delivered = None
        home.send("claim", [upload.claim, bool(previous)])
        for start in range(0, len(upload.sketches), _SKETCHES):
            await home.send_when_free("sketches", None, upload.sketches[start : start + _SKETCHES])
        for piece in previous:
            await home.send_when_free("piece", None, piece)
        for index in range(len(upload.pieces)):
            while not upload.pieces[index]:
                self.encoded.clear()
                await self.encoded.wait()
            await home.send_when_free("piece", None, upload.pieces[index])
        self._delivered = home

    async def fetch(self, name: str) -> list[bytes]:
        """From the home, or else from the standby. Raises ConnectionError."""
        if (home := self.home) is None:
            raise ConnectionError("no validator is connected")
        try:
            return await home.get_all(name)
        except Missing:
            for other in set(self._up().values()) - {home}:
                with contextlib.suppress(ConnectionError):
                    return await other.get_all(name)
            raise
