"""Lets a rank fetch the constant part of the state before its admission, while the members train.

A member offers the pieces that an optimizer step has left unchanged, and reads them from its live
tensors. The receiver keeps them apart from its model, under the names that it computes from the
bytes. A torn or outdated piece therefore has a name for which the transfer never asks.
"""

import collections
import contextlib
import functools
import json
import math
import struct
import threading
import time
from collections.abc import Callable, Container, Iterator, Sequence

from papilio import _proc
from papilio._backend.group.untrusted import number, parse
from papilio._job.transfer import copies, pieces, transfer
from papilio._job.transfer.copies import Copy
from papilio._job.transfer.donors import MOST_DONORS
from papilio._job.transfer.library import PART, Item, Library, Missing
from papilio._job.transfer.progress import Progress
from papilio._membership.links.contacts import Contacts
from papilio._membership.links.link_discovery import LinkDiscovery
from papilio._state.replica import Replica
from papilio._state.snapshot import Snapshot

_TOPIC = "library"
_COUNT = struct.Struct("<q")  # precedes the parts in an answer
_MOST_WANTED = 4096  # parts in one request
_LONGEST_ITEM = 1024  # parts of a manifest; enough for 1 TiB
_SMALL = 1 << 20  # bytes of a state that is not worth the steps that an offer takes
WINDOW = 4 << 20  # bytes that a download has asked for, which fill 130 Mbit/s at 250 ms
_POLL = 0.1  # seconds between requests for an offer

Batch = list[tuple[bytes, int]]  # names and sizes
_Offered = tuple[int, dict[tuple[bytes, int], int]]  # a copy's number, and the index of each entry


def answer(library: Library, sender: str, head: dict, data: bytes) -> bytes:
    name, wanted = head["name"], head["parts"]
    if not (isinstance(name, str) and isinstance(wanted, list) and len(wanted) <= _MOST_WANTED):
        raise ValueError("the request is malformed")
    count, parts = library.read(name, [number(index) for index in wanted])
    return _COUNT.pack(count) + parts


def read(contacts: Contacts, donor: str, name: str, wanted: Sequence[int]) -> tuple[int, bytes]:
    """``Library.read()`` at that member. Raises OSError or ValueError."""
    reply = contacts.call(donor, _TOPIC, {"name": name, "parts": wanted})
    if len(reply) < _COUNT.size or (count := _COUNT.unpack_from(reply)[0]) < 0:
        raise Missing(f"it does not have {name}")
    return count, reply[_COUNT.size :]


class Offer:
    """Decides which copy a member has in its library. It does no work until a rank asks."""

    def __init__(
        self,
        contacts: Contacts,
        library: Library,
        snapshot: Callable[[], Snapshot],
        updates: Callable[[], int] | None,
    ) -> None:
        """``updates()`` counts the optimizer steps that have begun. Without it, the snapshot is a
        frozen copy, which is offered whole."""
        self._contacts = contacts
        self._snapshot = snapshot
        self._updates = updates
        self._asked = -math.inf
        self._hashing: threading.Thread | None = None
        self._first: tuple[set[bytes], int] | None = None  # names, and updates() after hashing
        self._copy: Copy | None = None
        copies.shelve(library, lambda: [self._copy])
        library.shelves["copy"] = self._on_wanted

    def close(self) -> None:
        self._copy = None

    @property
    def is_wanted(self) -> bool:
        used = self._asked if (copy := self._copy) is None else max(self._asked, copy.used)
        return time.monotonic() - used <= copies.UNUSED

    def _on_wanted(self, _: str) -> Item | None:
        self._asked = time.monotonic()
        return copies.status_of(self._copy)

    def on_boundary(self) -> None:
        """The state is consistent only between two steps or rounds, so snapshots are taken here."""
        if self._hashing is not None and self._hashing.is_alive():
            return
        if not self.is_wanted:
            self._first = self._copy = None
        elif (self._copy is None or not self._copy.manifest) and self._has_stepped():
            self._hashing = self._contacts.mail.spawn(self._hash, self._snapshot())

    def _has_stepped(self) -> bool:
        return not (self._first and self._updates) or self._updates() > self._first[1]

    def _hash(self, state: Snapshot) -> None:
        self._copy = copy = Copy(state)
        names: list[bytes] = []
        with contextlib.suppress(RuntimeError):  # the script has resized a tensor meanwhile
            while len(names) < len(copy) and not self._contacts.closed:
                names.append(copy.name(len(names)))
        if self._updates and self._first is None:
            self._first = (set(names), self._updates())
            return
        constant = self._first[0] if self._first else set(names)
        for index in range(len(copy)):
            copy.sizes[index] *= index < len(names) and names[index] in constant
        copy.publish(json.dumps(copy.sizes[: len(names)]).encode(), names)


def _batches(entries: Batch, room: int) -> Iterator[Batch]:
    """Groups small pieces, and ends before ``room`` bytes are exceeded."""
    batch: Batch = []
    filled = 0
    for name, size in entries:
        if (room := room - size) < 0:
            break
        if filled + size > PART or len(batch) == _MOST_WANTED:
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
        self._asking: dict[str, threading.Lock] = collections.defaultdict(threading.Lock)
        self._offers: dict[str, _Offered] = {}  # by donor

    def run(self, own: Snapshot) -> dict[bytes, bytes]:
        """Returns pieces by name, and leaves ``own`` unchanged."""
        if own.nbytes < _SMALL or not self._donors():
            return {}
        self._request_offers()  # the members hash their state while this rank hashes its own
        mine = pieces.named(own, remind=self._request_offers)
        failed: set[str] = set()
        while (donors := self._donors(failed)) and not self._is_pointless():
            self._offers.clear()
            try:
                _, offered = self._offer_of(donors[0])
                self._fetch(
                    [e for e in offered if not (e[0] in mine or e[0] in self._kept)], donors
                )
                self.donor = donors[0]
                break
            except TimeoutError:
                break
            except (OSError, ValueError):
                failed.add(donors[0])
        return self._kept

    def _request_offers(self) -> None:
        for donor in self._donors():
            self._contacts.notify(donor, _TOPIC, {"name": "copy", "parts": [0]})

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

    def _get(self, donor: str, name: str) -> bytes:
        count, first = read(self._contacts, donor, name, [0])
        rest = range(1, number(count, _LONGEST_ITEM + 1))
        return b"".join([first, *(read(self._contacts, donor, name, [at])[1] for at in rest)])

    def _offer_of(self, donor: str) -> _Offered:
        with self._asking[donor]:
            if donor not in self._offers:
                status, layout, names = self._await_manifest(donor)
                if not isinstance(sizes := parse(layout), list):
                    raise ValueError("the sizes of the pieces are malformed")
                entries = zip(names, (number(size, pieces.SIZE + 1) for size in sizes), strict=True)
                offered = {entry: index for index, entry in enumerate(entries) if entry[1]}
                self._offers[donor] = status.number, offered
            return self._offers[donor]

    def _await_manifest(self, donor: str) -> copies.Manifest:
        previous, deadline = None, time.monotonic() + self._wait

        def look(status: copies.Status | None) -> None:
            nonlocal previous, deadline
            if status and status.is_ready:
                return
            if status != previous:
                previous, deadline = status, time.monotonic() + self._wait
            if time.monotonic() > deadline:
                raise TimeoutError("the member makes no offer")
            if self._is_pointless() or donor not in self._contacts.members().values():
                raise ConnectionError("the member does not train any more")
            time.sleep(_POLL)

        while True:
            with contextlib.suppress(Missing):
                return copies.await_manifest(functools.partial(self._get, donor), "copy", look)
            look(None)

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
            copy, offered = self._offer_of(donor)
            held = [entry for entry in batch if entry in offered]  # a buffer may differ by donor
            _, reply = read(self._contacts, donor, f"pieces/{copy}", [offered[e] for e in held])
            if len(reply) != sum(size for _, size in held):
                raise ValueError("the pieces have the wrong size")
            at = 0
            for name, size in held:
                data, at = reply[at : at + size], at + size
                self._kept[pieces.name_of(name, data)] = data
            with self._lock:
                progress.add(sum(size for _, size in batch))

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
        self._library = Library()
        self._offer = Offer(links.contacts, self._library, self._offered, updates)
        links.contacts.serve(_TOPIC, functools.partial(answer, self._library))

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
        self._links.contacts.serve(_TOPIC, None)
        self._offer.close()
