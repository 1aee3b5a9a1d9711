"""Who the members are, and the keys with which they sign."""

import contextlib
import hashlib
from typing import NamedTuple

import numpy as np
import torch

from papilio import _native
from papilio._backend.group.group import Group
from papilio._backend.group.view import is_miner


class Identity(NamedTuple):
    id: str  # names the invitation, because its holder can make any number of keys
    key: bytes  # the public key that verifies sign()
    name: str  # signed by the owner; the id if the invitation has none
    serial: int = -1  # of the invitation


class _Known:
    """The identities of a view's processes, which outlast the links that have shown them."""

    def __init__(self) -> None:
        self.by_record: dict[str, Identity] = {}  # replaced as a whole, because threads share it
        self.introduced_in = -1  # the group's generation

    @staticmethod
    def of(group: Group) -> "_Known":
        return group.find(_Known) or group.keep(_Known, _Known())

    def look_up(self, group: Group) -> dict[str, Identity]:
        """Also returns the identities of connected processes that are outside the view."""
        found = dict(self.by_record)
        with contextlib.suppress(RuntimeError):  # the engine has ended
            for link in group.network().links():
                if "key" in link:
                    found[link["record"]] = _invited(link["serial"], link["key"], link["name"])
        self.by_record = {one: found[one] for one in group.view().records if one in found}
        return found


def identity(group: Group, rank: int, record: str | None = None) -> Identity:
    """Identifies the member with that rank, or the process ``record`` that asks for the rank.

    The key is empty if this process has never been connected to that one. That cannot happen
    between a validator and a rank with which it has completed a gather. A miner knows only the ids
    of other miners.
    """
    label = f"rank {rank}"
    if (own := group.credentials) is None:
        return Identity(label, _native.load().public_key(seed_from_secret(group, rank)), label)
    if record is None and rank == group.rank:
        return _invited(own.serial, _native.load().public_key(own.seed), own.name)
    record = record or group.view().records[rank]
    known = _Known.of(group)
    if (found := known.by_record.get(record)) and (found.key or is_miner(group.record)):
        return found
    return known.look_up(group).get(record, Identity(label, b"", label))


def introduce_miners(group: Group, validator: int) -> None:
    """Tells the miners, which have no links to each other, whose invitation each of them holds.

    This is a collective the first time that it is called in a view. Any validator that substitutes
    for the given one has the same numbers.
    """
    known = _Known.of(group)
    if known.introduced_in == group.generation or not group.is_member:
        return
    known.introduced_in = group.generation
    view, found = group.view(), known.look_up(group)
    records = [view.records[rank] for rank in sorted(view.miners)]
    serials = np.array([found[one].serial if one in found else -1 for one in records], np.int64)
    group.broadcast(torch.from_numpy(serials), validator)
    told = zip(records, serials.tolist(), strict=True) if group.is_member else ()
    known.by_record = {r: _invited(n, b"", "") for r, n in told if n >= 0} | known.by_record


def sign(group: Group, message: bytes) -> bytes:
    """The key has other uses, so ``message`` must begin with a text that names its purpose."""
    own = group.credentials
    return _native.load().sign(own.seed if own else seed_from_secret(group, group.rank), message)


def credential(group: Group) -> tuple[bytes, bytes]:
    """Returns the owner's public key, and the proof that it has admitted this member's key."""
    native = _native.load()
    if own := group.credentials:
        return own.owner, native.make_proof(own.owner, own.ticket, own.ticket_seed, own.seed)
    rank, owner_seed = group.rank, seed_from_secret(group, "owner")
    owner, seed = native.public_key(owner_seed), seed_from_secret(group, rank)
    ticket = native.issue_ticket(owner_seed, owner, 0, rank, 1, False, f"rank {rank}")
    return owner, native.make_proof(owner, ticket, owner_seed, seed)


def _invited(serial: int, key: bytes, name: str) -> Identity:
    label = f"invitation {serial}"
    return Identity(label, key, name or label, serial)


def seed_from_secret(group: Group, holder: int | str) -> bytes:
    """Without invitations, everybody who knows the job's secret has the keys of all ranks."""
    return hashlib.sha256(group.sign("member key", str(holder)).encode()).digest()
