"""Keeps what a rank's successor needs in the memory of two other members of a group with links."""

import contextlib
import itertools
import json
import threading
import time
from typing import NamedTuple

from papilio._backend.group.untrusted import number, parse
from papilio._membership.links.contacts import Contacts

LARGEST = 4 << 20  # bytes; the store of a group without links refuses values of 8 MiB
LARGEST_OF_MINER = 512 << 10  # bytes, if it trains outside the group
_KINDS = ("own", "start")  # per-rank state, and first results
_PART = 64 << 10  # bytes, which delay the tensors behind them by 50 ms at 10 Mbit/s
_SHARE = 0.02  # of the time, in which a rank sends backups
_RATE = 12_500  # bytes per second that it may send in any case: 1 % of 10 Mbit/s
_LOOK = 0.25  # seconds between checks whether the holders have changed
_REPLY = 5.0  # seconds for the members to say what they hold


class _Backup(NamedTuple):
    version: list[int]  # the view and a counter, so that a successor's backups are newer
    data: bytes


def _version(value: list) -> list[int]:
    view, count = value
    return [number(view), number(count)]


class Backups:
    def __init__(self, contacts: Contacts) -> None:
        self._contacts = contacts
        self._own: dict[str, _Backup] = {}
        self._held: dict[tuple[int, str], _Backup] = {}  # by rank and kind
        self._partial: dict[tuple[int, str], _Backup] = {}
        self._counter = itertools.count(1)
        self._changed = threading.Event()
        contacts.serve("hold", self._on_part)
        contacts.serve("held", self._on_query)

    # As the owner.

    def put(self, kind: str, data: bytes) -> None:
        """Does not wait. A backup that has not been sent yet is replaced."""
        count = next(self._counter)
        self._own[kind] = _Backup([self._contacts.view.number, count], data)
        self._changed.set()
        if count == 1:
            self._contacts.mail.spawn(self._send_all)

    def own(self, kind: str) -> bytes:
        return self._own[kind].data if kind in self._own else b""

    def _holders(self) -> set[str]:
        """Neighboring ranks often share a host, so one holder is halfway around the ring."""
        contacts = self._contacts
        links = {r: link for r, link in contacts.validators().items() if link["state"] == "up"}
        direct = [rank for rank, link in links.items() if not link["relayed"]]
        ring = sorted(
            direct if len(direct) > 1 else links, key=lambda r: (r - contacts.rank) % contacts.size
        )
        return {links[ring[i]]["record"] for i in (0, len(ring) // 2) if ring}

    def _send_all(self) -> None:
        sent: dict[tuple[str, str], list[int]] = {}
        due = 0.0
        while not self._contacts.closed:
            if (pause := due - time.monotonic()) > 0:
                time.sleep(min(pause, _LOOK))
                continue
            self._changed.wait(_LOOK)
            self._changed.clear()
            began, size = time.monotonic(), 0
            for holder in self._holders() if self._contacts.inside else ():
                for kind, backup in list(self._own.items()):
                    if sent.get((holder, kind)) != backup.version:
                        size += len(backup.data)
                        with contextlib.suppress(OSError):  # the next round tries again
                            self._send(holder, kind, backup)
                            sent[holder, kind] = backup.version
            due = began + min((time.monotonic() - began) / _SHARE, size / _RATE)

    def _send(self, holder: str, kind: str, backup: _Backup) -> None:
        head = {"kind": kind, "version": backup.version, "size": len(backup.data)}
        for at in range(0, len(backup.data), _PART):
            self._contacts.call(holder, "hold", head | {"at": at}, backup.data[at : at + _PART])

    # As a holder.

    def hold(self, rank: int, state: bytes) -> None:
        """Keeps per-rank state from a checkpoint for a rank that has not joined yet."""
        self._held.setdefault((rank, "own"), _Backup([0, 0], state))

    def held(self, rank: int) -> tuple[list[int], bytes] | None:
        return self._held.get((rank, "own"))

    def replace(self, rank: int, state: bytes) -> None:
        """Keeps the per-rank state of a miner that trains outside the group."""
        self._held[rank, "own"] = _Backup([self._contacts.view.number, time.time_ns() >> 20], state)

    def _on_part(self, sender: str, head: dict, data: bytes) -> None:
        key, version = (head["rank"], head["kind"]), _version(head["version"])
        if head["kind"] not in _KINDS or self._contacts.view.records[head["rank"]] != sender:
            raise PermissionError("only the process that has a rank may back up its state")
        size = number(head["size"], LARGEST + 1)
        before = self._partial.pop(key) if head["at"] else _Backup(version, b"")
        whole = before.data + data
        if (before.version, len(before.data)) != (version, head["at"]) or len(whole) > size:
            raise ValueError("the parts of a backup do not fit together")
        (self._held if len(whole) == size else self._partial)[key] = _Backup(version, whole)

    def _on_query(self, sender: str, head: dict, data: bytes) -> bytes | None:
        backup = self._held.get((head["rank"], head["kind"]))
        if "at" not in head:
            return json.dumps([backup.version, len(backup.data)]).encode() if backup else None
        if backup is None or backup.version != head["version"]:
            raise ValueError("the backup was replaced")
        return backup.data[number(head["at"]) : head["at"] + _PART]

    # As the successor.

    def fetch(self, kind: str) -> bytes | None:
        """The newest backup of this rank that a validator holds."""
        contacts, offers = self._contacts, []
        holders = filter(contacts.trusts, contacts.members().values())
        replies = contacts.call_all(holders, "held", {"kind": kind}, _REPLY)
        for holder, reply in replies.items():
            with contextlib.suppress(ValueError, TypeError):
                version, size = parse(reply)
                offers.append((_version(version), number(size, LARGEST + 1), holder))
        for version, size, holder in sorted(offers, reverse=True):
            head = {"kind": kind, "version": version}
            with contextlib.suppress(OSError):
                data = b"".join(
                    contacts.call(holder, "held", head | {"at": at})[:_PART]
                    for at in range(0, size, _PART)
                )
                if len(data) == size:
                    return data
        return None
