"""Who the members are, and which of them are miners.

A process's record names its role, and a link accepts a record only if the owner's ticket confirms
it. The members of a view agree on the records, and therefore on the roles.
"""

import functools
import hashlib
from collections.abc import Mapping
from typing import Any, NamedTuple, TypeVar

from papilio import _native
from papilio._invitations.invitation import Invitation
from papilio._links import mail

_Value = TypeVar("_Value")


class Identity(NamedTuple):
    id: str  # names the invitation, because its holder can make any number of keys
    key: bytes  # the public key that verifies sign()
    name: str  # signed by the owner; the id if the invitation has none


_own: tuple[Invitation, bytes] | None = None  # with the member's private key


def assume(invitation: Invitation, seed: bytes) -> None:
    """Call it before this process joins a job with invitations."""
    global _own
    _own = invitation, seed


@functools.lru_cache(maxsize=1024)
def is_miner(record: str) -> bool:
    return _native.load().is_miner(record)


def miners_in(view: dict) -> frozenset[int]:
    """A group that consists of miners has no roles."""
    members = set(range(len(view["records"]))) - set(view["absent"])
    found = frozenset(rank for rank in members if is_miner(view["records"][rank]))
    return frozenset() if found == members else found


def miners(backend: Any) -> frozenset[int]:
    """The same on all members of a view. It includes miners that the view has lost since."""
    return miners_in(backend._membership()) if _own else frozenset()


def trusted(backend: Any, table: Mapping[int, _Value]) -> dict[int, _Value]:
    """The validators' rows of a gathered table. An evicted miner has only its own, and keeps it."""
    ignored = miners(backend)
    return {rank: row for rank, row in table.items() if rank not in ignored} or dict(table)


def identity(backend: Any, rank: int, record: str | None = None) -> Identity:
    """Identifies the member with that rank, or the process ``record`` that asks for the rank.

    The key is empty if this process has never been connected to that one. That cannot happen
    between a validator and a rank with which it has completed a gather.
    """
    if _own is None:
        label = f"rank {rank}"
        return Identity(label, _native.load().public_key(_seed_from_secret(backend, rank)), label)
    if record is None and rank == backend.rank():
        return _invited(_own[0].serial, _native.load().public_key(_own[1]), _own[0].name)
    record = record or backend._membership()["records"][rank]
    link = mail.of(backend._network()).links().get(record, {})
    if "key" not in link:
        return Identity(f"rank {rank}", b"", f"rank {rank}")
    return _invited(link["serial"], link["key"], link["name"])


def sign(backend: Any, message: bytes) -> bytes:
    """The key has other uses, so ``message`` must begin with a text that names its purpose."""
    seed = _own[1] if _own else _seed_from_secret(backend, backend.rank())
    return _native.load().sign(seed, message)


def credential(backend: Any) -> tuple[bytes, bytes]:
    """Returns the owner's public key, and the proof that it has admitted this member's key."""
    native = _native.load()
    if _own:
        invited, seed = _own
        return invited.owner, native.make_proof(invited.owner, invited.ticket, invited.seed, seed)
    rank, owner_seed = backend.rank(), _seed_from_secret(backend, "owner")
    owner, seed = native.public_key(owner_seed), _seed_from_secret(backend, rank)
    ticket = native.issue_ticket(owner_seed, owner, 0, rank, 1, False, f"rank {rank}")
    return owner, native.make_proof(owner, ticket, owner_seed, seed)


def _invited(serial: int, key: bytes, name: str) -> Identity:
    label = f"invitation {serial}"
    return Identity(label, key, name or label)


def _seed_from_secret(backend: Any, holder: int | str) -> bytes:
    """Without invitations, everybody who knows the job's secret has the keys of all ranks."""
    return hashlib.sha256(backend._sign("member key", str(holder)).encode()).digest()
