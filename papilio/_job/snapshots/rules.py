"""When the ranks take a snapshot, which ones they keep, and from which one they resume.

The rules are pure. Snapshots have numbers from 1, and 0 stands for none. They maintain one
invariant: no rank overwrites the newest snapshot that all ranks have, or the newest one that all
their neighbours have as well.
"""

import enum
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

TRIES = 2  # a snapshot from which the training has begun so often has probably caused its crashes


class Room(enum.IntEnum):
    """For what a rank has memory."""

    NONE = 0
    OWN = 1
    NEIGHBOUR = 2  # as well


class Row(NamedTuple):
    """What each rank reports before an update, once it has finished its latest snapshot."""

    room: int
    complete: int  # its newest snapshot
    copied: int  # the newest one that it has received from the previous node
    is_transferring: bool
    has_time: bool  # for a further snapshot
    has_time_to_send: bool


class Schedule:
    """All ranks call it alike, so they need no further collective."""

    def __init__(self, resumed: "Choice | None" = None) -> None:
        self.number = resumed.number if resumed else 0  # of the latest snapshot that has begun
        self.common = self.number  # all ranks have it
        self.copied = resumed.copied if resumed else 0  # their neighbours have it too
        self.in_transit = self.number if resumed and resumed.exposed else 0
        self.room = Room.OWN
        self.is_due = False
        self._sends = False

    @property
    def kept(self) -> set[int]:
        """The snapshots of its own that a rank must not overwrite."""
        return {self.common, self.copied, self.in_transit} - {0}

    def on_rows(self, rows: Collection[Row]) -> None:
        if all(row.complete == self.number for row in rows):
            self.common = self.number
        if self.in_transit and not any(row.is_transferring for row in rows):
            if all(row.copied == self.in_transit for row in rows):
                self.copied = self.in_transit
            self.in_transit = 0
        self.room = Room(min(row.room for row in rows))
        if self.room < Room.NEIGHBOUR:
            self.copied = 0
        self.is_due = self.room > Room.NONE and all(row.has_time for row in rows)
        is_free = self.room == Room.NEIGHBOUR and not self.in_transit
        self._sends = is_free and all(row.has_time_to_send for row in rows)

    def begin(self) -> bool:
        """Begins the snapshot that is due. Returns whether the neighbours get it."""
        self.number += 1
        self.is_due = False
        if self._sends:
            self.in_transit = self.number
        return self._sends


class Offer(NamedTuple):
    """A complete snapshot that a rank has found after a restart."""

    holder: int
    owner: int
    number: int
    checkpoints: int  # the number of the newest one that had begun
    tries: int


class Choice(NamedTuple):
    number: int
    holders: dict[int, int]  # of each rank's part
    copied: int  # the snapshot that would survive the loss of a node
    exposed: set[int]  # the ranks whose neighbours must first get it again
    is_suspect: bool  # the job must use its checkpoint instead


def choose(offers: Sequence[Offer], size: int, checkpoint: int) -> Choice | None:
    """``checkpoint`` is the number of the newest complete one, or 0."""
    recent = [offer for offer in offers if offer.checkpoints >= checkpoint]
    if not (number := _newest_whole(recent, size)):
        return None
    chosen = [offer for offer in recent if offer.number == number]
    holders = {offer.owner: offer.holder for offer in chosen}
    holders |= {offer.owner: offer.owner for offer in chosen if offer.holder == offer.owner}
    owned = {(one.owner, one.number) for one in recent if one.holder == one.owner}
    owned |= {(rank, number) for rank in range(size)}
    copies = (one for one in recent if one.holder != one.owner and (one.owner, one.number) in owned)
    is_suspect = bool(checkpoint) and max(offer.tries for offer in chosen) >= TRIES
    copied, exposed = _newest_whole(copies, size), set()
    if not copied and (safe := {offer.owner for offer in chosen if offer.holder != offer.owner}):
        copied, exposed = number, set(range(size)) - safe
    return Choice(number, holders, copied, exposed, is_suspect)


def _newest_whole(offers: Iterable[Offer], size: int) -> int:
    owners: dict[int, set[int]] = {}
    for offer in offers:
        owners.setdefault(offer.number, set()).add(offer.owner)
    return max((number for number, ranks in owners.items() if len(ranks) == size), default=0)
