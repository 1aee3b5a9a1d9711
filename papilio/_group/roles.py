"""Who the members are, and the keys with which they sign."""

import contextlib
import hashlib
from typing import NamedTuple

from papilio import _native
from papilio._group.group import Group


class Identity(NamedTuple):
    id: str  # names the invitation, because its holder can make any number of keys
    key: bytes  # the public key that verifies sign()
    name: str  # signed by the owner; the id if the invitation has none


def identity(group: Group, rank: int, record: str | None = None) -> Identity:
    """Identifies the member with that rank, or the process ``record`` that asks for the rank.

    The key is empty if this process has never been connected to that one. That cannot happen
    between a validator and a rank with which it has completed a gather.
    """
    label = f"rank {rank}"
    if (own := group.credentials) is None:
        return Identity(label, _native.load().public_key(seed_from_secret(group, rank)), label)
    if record is None and rank == group.rank:
        return _invited(own.serial, _native.load().public_key(own.seed), own.name)
    record = record or group.view().records[rank]
    network = group.network()
    with contextlib.suppress(RuntimeError):  # the engine has ended
        for link in network.links():
            if link["record"] == record and "key" in link:
                return _invited(link["serial"], link["key"], link["name"])
    return Identity(label, b"", label)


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
    return Identity(label, key, name or label)


def seed_from_secret(group: Group, holder: int | str) -> bytes:
    """Without invitations, everybody who knows the job's secret has the keys of all ranks."""
    return hashlib.sha256(group.sign("member key", str(holder)).encode()).digest()
