"""Lets a rank fetch the constant part of the state before its admission, while the members train.

A member offers the pieces that an optimizer step has left unchanged, and reads them from its live
tensors. The receiver keeps them apart from its model, under the names that it computes from the
bytes. A torn or outdated piece therefore has a name for which the transfer never asks.
"""

import contextlib
import math
import struct
import threading
import time
from collections.abc import Callable, Container, Iterator

from papilio import _proc
from papilio._backend.group.untrusted import number
from papilio._job.transfer import pieces, transfer
from papilio._job.transfer.donors import MOST_DONORS
from papilio._job.transfer.progress import Progress
from papilio._membership.links.contacts import Contacts
from papilio._membership.links.link_discovery import LinkDiscovery
from papilio._state.replica import Replica
from papilio._state.snapshot import Snapshot

_ENTRY = struct.Struct(f"<{pieces.NAME}sI")  # of an offer: the name and the size of a piece
_PAGE = 4096  # entries per message
_MOST_PAGES = 1024  # enough for 1 TiB
_READY = b"+"  # precedes a page
_HASHING = b"-"  # precedes the number of pieces that the member has hashed so far
_SMALL = 1 << 20  # bytes of a state that is not worth the steps that an offer takes
WINDOW = 4 << 20  # bytes that a download has asked for, which fill 130 Mbit/s at 250 ms
_POLL = 0.1  # seconds between requests for an offer
_UNUSED = 30.0  # seconds after which a member drops its offer

Batch = list[tuple[bytes, int]]  # names and sizes


class Offer:
    """A member's side. It does no work until a rank asks."""

    def __init__(
        self,
        contacts: Contacts,
        snapshot: Callable[[], Snapshot],
        updates: Callable[[], int] | None,
    ) -> None:
        """``updates()`` counts the optimizer steps that have begun. Without it, the snapshot is a
        frozen copy, which is offered whole."""
        self._contacts = contacts
        self._snapshot = snapshot
        self._updates = updates
        self._wanted_until = 0.0
        self._hashed = 0
        self._hashing: threading.Thread | None = None
        self._first: tuple[set[bytes], int] | None = None  # names, and updates() after hashing
        self._ready: tuple[Snapshot, dict[bytes, pieces.Piece]] | None = None
        contacts.serve("offer", self._on_page_wanted)
        contacts.serve("pieces", self._on_pieces_wanted)

    def close(self) -> None:
        self._contacts.serve("offer", None)
        self._contacts.serve("pieces", None)
        self._ready = None

    @property
    def is_wanted(self) -> bool:
        return time.monotonic() <= self._wanted_until

    def on_boundary(self) -> None:
        """The state is consistent only between two steps or rounds, so snapshots are taken here."""
        if self._hashing is not None and self._hashing.is_alive():
            return
        if not self.is_wanted:
            self._first = self._ready = None
        elif self._ready is None and self._has_stepped():
            self._hashing = self._contacts.mail.spawn(self._hash, self._snapshot())

    def _has_stepped(self) -> bool:
        return not (self._first and self._updates) or self._updates() > self._first[1]

    def _hash(self, state: Snapshot) -> None:
        named = {}
        with contextlib.suppress(RuntimeError):  # the script has resized a tensor meanwhile
            every = pieces.split(state)
            for name, piece in zip(pieces.names(state, every, threads=1), every, strict=True):
                if self._contacts.closed:
                    break
                named[name] = piece
                self._hashed += 1
        if self._updates is None:
            self._ready = (state, named)
        elif self._first is None:
            self._first = (set(named), self._updates())
        else:
            self._ready = (state, {n: piece for n, piece in named.items() if n in self._first[0]})

    def _on_page_wanted(self, sender: str, head: dict, data: bytes) -> bytes | None:
        self._wanted_until = time.monotonic() + _UNUSED
        if (ready := self._ready) is None:
            return _HASHING + str(self._hashed).encode()
        page = list(ready[1].items())[number(head["page"], _MOST_PAGES) * _PAGE :][:_PAGE]
        return _READY + b"".join(_ENTRY.pack(name, piece.size) for name, piece in page)

    def _on_pieces_wanted(self, sender: str, head: dict, data: bytes) -> bytes | None:
        """Zeros stand for a piece that only other members have, such as a buffer."""
        self._wanted_until = time.monotonic() + _UNUSED
        if (ready := self._ready) is None:
            return None
        (state, offered), batch = ready, list(_ENTRY.iter_unpack(data))
        if len(batch) > _PAGE or sum(size for _, size in batch) > pieces.SIZE:
            raise ValueError("the request is too large")
        return b"".join(
            state.read(piece.start, piece.stop).numpy().tobytes()
            if (piece := offered.get(name)) and piece.size == size
            else bytes(size)
            for name, size in batch
        )


def _batches(entries: Batch, room: int) -> Iterator[Batch]:
    """Groups small pieces, and ends before ``room`` bytes are exceeded."""
    batch: Batch = []
    filled = 0
    for name, size in entries:
        if (room := room - size) < 0:
            break
        if filled + size > pieces.SIZE or len(batch) == _PAGE:
            yield batch
            batch, filled = [], 0
        batch.append((name, size))
        filled += size
    if batch:
        yield batch


class Download:
    """The side of the rank outside. Whatever it fails to fetch comes on admission."""

    def __init__(self, discovery: LinkDiscovery, wait: float, donors: int = MOST_DONORS) -> None:
        """``wait`` limits the seconds for which a member's offer makes no progress."""
        self.donor = ""  # whose offer has been fetched
        self._most_donors = donors
        self._discovery = discovery
        self._contacts = discovery.contacts
        self._wait = wait
        self._kept: dict[bytes, bytes] = {}
        self._lock = threading.Lock()

    def run(self, own: Snapshot) -> dict[bytes, bytes]:
        """Returns pieces by name, and leaves ``own`` unchanged."""
        if own.nbytes < _SMALL or not self._donors():
            return {}
        self._request_offers()  # the members hash their state while this rank hashes its own
        mine = pieces.named(own, remind=self._request_offers)
        failed: set[str] = set()
        while (donors := self._donors(failed)) and not self._is_pointless():
            try:
                offered = self._offer_of(donors[0])
                self._fetch(
                    [e for e in offered if not (e[0] in mine or e[0] in self._kept)], donors
                )
                self.donor = donors[0]
                break
            except TimeoutError:
                break
            except (OSError, ValueError, struct.error):
                failed.add(donors[0])
        return self._kept

    def _request_offers(self) -> None:
        for donor in self._donors():
            self._contacts.notify(donor, "offer", {"page": 0})

    def _donors(self, failed: Container[str] = ()) -> list[str]:
        """A relayed download would load the link of the forwarder too."""
        nearest = [record for record in self._contacts.nearest() if record not in failed]
        relayed = {
            link["record"] for link in self._contacts.links().values() if link.get("relayed")
        }
        return ([r for r in nearest if r not in relayed] or nearest)[: self._most_donors]

    def _is_pointless(self) -> bool:
        """At the end of a loop, the members wait for this rank anyway."""
        discovery = self._discovery
        return discovery.refused or discovery.progress()[1] or bool(discovery.finished())

    def _call(self, donor: str, topic: str, head: dict, data: bytes = b"") -> bytes:
        deadline = time.monotonic() + self._wait
        previous = b""
        while True:
            reply = self._contacts.call(donor, topic, head, data)
            if reply and not (topic == "offer" and reply.startswith(_HASHING)):
                return reply
            if reply != previous:
                previous = reply
                deadline = time.monotonic() + self._wait
            if time.monotonic() > deadline:
                raise TimeoutError("the member makes no offer")
            if self._is_pointless() or donor not in self._contacts.members().values():
                raise ConnectionError("the member does not train any more")
            time.sleep(_POLL)

    def _offer_of(self, donor: str) -> Batch:
        entries: Batch = []
        for page in range(_MOST_PAGES):
            entries += _ENTRY.iter_unpack(self._call(donor, "offer", {"page": page})[len(_READY) :])
            if len(entries) != (page + 1) * _PAGE:
                break
        if not all(0 < size <= pieces.SIZE for _, size in entries):
            raise ValueError("an offered piece has an invalid size")
        return entries

    def _fetch(self, entries: Batch, donors: list[str]) -> None:
        group = self._contacts.group
        room = _proc.available_memory() // 2 - sum(map(len, self._kept.values()))
        batches = list(_batches(entries, room))
        total = sum(size for batch in batches for _, size in batch)
        if rest := sum(size for _, size in entries) - total:
            group.say(
                f"this host lacks the memory to fetch {rest >> 20} MiB of the state in advance, so "
                "the members will wait for that part; load frozen weights from a file instead",
            )
        if not total:
            return

        def take(donor: str, batch: Batch) -> None:
            if self._discovery.progress()[1]:
                raise ConnectionError("the members have reached the end of their loop")
            request = b"".join(_ENTRY.pack(*entry) for entry in batch)
            reply, at = self._call(donor, "pieces", {}, request), 0
            if len(reply) != sum(size for _, size in batch):
                raise ValueError("the pieces have the wrong size")
            for name, size in batch:
                data, at = reply[at : at + size], at + size
                self._kept[pieces.name_of(name, data)] = data
            with self._lock:
                progress.add(at)

        with Progress("fetches the state", total, say=group.say) as progress:
            requests = math.ceil(WINDOW / pieces.SIZE / len(donors))  # to each donor
            transfer.fetch(batches, donors * requests, take)


class Prefetch:
    """Both sides, as a job uses them."""

    def __init__(
        self, links: LinkDiscovery, replica: Replica, wait: float, updates: Callable[[], int] | None
    ) -> None:
        self._links = links
        self._replica = replica
        self._wait = wait
        self._offer = Offer(links.contacts, self._offered, updates)

    def _snapshot(self) -> Snapshot:
        return self._replica.snapshot(self._replica.parts())

    def _offered(self) -> Snapshot:
        return self._snapshot()

    def on_boundary(self) -> None:
        self._offer.on_boundary()

    def before_admission(self) -> None:
        if not self._replica.early:  # an earlier attempt to join may have left it
            self._replica.early = Download(self._links, self._wait).run(self._snapshot())

    def after_admission(self) -> None:
        """The members wait for this rank, which has not asked for their state yet."""

    def close(self) -> None:
        self._offer.close()
