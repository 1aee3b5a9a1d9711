"""Makes the members' replicas equal. Rejoining, repair and resuming all use this one transfer."""

import collections
import time
from collections.abc import Collection, Hashable, Mapping
from typing import TypeVar

import torch

from papilio._errors import Diverged, Evicted, PeerFailed
from papilio._group import roles
from papilio._membership.membership import Membership
from papilio._state.replica import Replica
from papilio._state.transfer import MOST_DONORS, Donor, receive

_LACKS = -1  # instead of a digest
_TRIES = 3
_Value = TypeVar("_Value", bound=Hashable)


def prevailing(values: Mapping[int, _Value], returned: Collection[int]) -> _Value:
    """The most common value. A tie goes to a rank that never left, and then to the lowest one."""
    counts = collections.Counter(values.values())
    return values[min(values, key=lambda rank: (-counts[values[rank]], rank in returned, rank))]


def _holders(membership: Membership, digests: dict[int, float]) -> list[int]:
    """The ranks that have the state that prevails among the validators of their shard."""
    holders, miners = [], roles.miners(membership.backend)
    for ranks in membership.layout.counterparts:
        theirs = {rank: digests[rank] for rank in ranks if rank in digests}
        if not (votes := {rank: theirs[rank] for rank in theirs.keys() - miners}):
            who = "validator" if miners else "member"
            raise PeerFailed(f"papilio: no {who} holds a state; start the whole job again")
        common = prevailing(votes, membership.returned)
        holders += [rank for rank in theirs if theirs[rank] == common]
    return holders


def synchronize(membership: Membership, replica: Replica, lacks: bool = False) -> bool:
    """A collective: ranks that lack the state, or have another one than most, receive it.

    Returns whether this rank did. Donors serve their live tensors while they wait in the next
    gather, in which the coordinator can still evict a receiver that freezes.
    """
    replica.reshard()
    counterparts = next(one for one in membership.layout.counterparts if membership.rank in one)
    digest: float = _LACKS if lacks else replica.digest()
    failures, received = 0, False
    serving: dict[int, Donor] = {}
    miners = roles.miners(membership.backend)
    transfers: collections.Counter[int] = collections.Counter()
    while True:
        table = membership.gather([digest, not (lacks or received), *replica.fingerprints()])
        if not membership.joined:
            return False
        _end_serving(membership, serving, miners)
        digests = {rank: row[0] for rank, row in table.items() if row[0] != _LACKS}
        current = _holders(membership, digests)
        replica.classify(
            table[rank][2:] for rank in current if table[rank][1] and rank not in miners
        )
        if len(current) == len(table):
            return received
        holders = [rank for rank in current if rank in counterparts]
        common = digests[holders[0]]
        receivers = [rank for rank in table if rank in counterparts and rank not in holders]
        validators = [rank for rank in holders if rank not in miners]
        donors = sorted(validators, key=lambda rank: rank in membership.returned)[:MOST_DONORS]
        transfers.update(receivers)
        membership.expel(rank for rank in miners if transfers[rank] > _TRIES)
        if drifted := [rank for rank in receivers if rank in digests]:
            ranks = ", ".join(map(str, drifted))
            replica.say_once(f"rank {ranks} had drifted from the others and takes over their state")
        if membership.rank in donors:
            state = replica.snapshot(replica.parts())
            serving = {rank: Donor(membership.backend, rank, state) for rank in receivers}
        elif membership.rank in receivers:
            try:
                _take_over(membership, replica, donors, common)
                digest, received = common, True
            except Exception as error:
                digest, failures = _LACKS, failures + 1
                if failures == _TRIES or not isinstance(error, PeerFailed | Evicted):
                    membership.withdraw()
                    raise


def _end_serving(
    membership: Membership, serving: dict[int, Donor], miners: Collection[int]
) -> None:
    """A receiver ends its transfer before it comes to the gather, but a miner might not."""
    began = time.monotonic()
    for rank, donor in serving.items():
        if rank in miners:
            patience = membership.backend._settings.as_dict()["patience"]
            donor.thread.join(began + patience - time.monotonic())
            if donor.thread.is_alive():
                membership.expel([rank])
        donor.thread.join()


def _take_over(membership: Membership, replica: Replica, donors: list[int], digest: float) -> None:
    early = replica.early if membership.links else None
    received = receive(membership.backend, donors, replica.snapshot(replica.parts()), early)
    replica.early = {}
    replica.per_rank |= set(replica.undecided) - set(received.keys())
    try:
        replica.load(received, replica.parts(), f"rank {donors[0]}")
    except (torch.OutOfMemoryError, torch.AcceleratorError):
        raise
    except (ValueError, RuntimeError) as error:
        raise Diverged(
            f"papilio: rank {membership.rank} cannot load the state of rank {donors[0]}; all ranks "
            f"must build the same model and optimizer: {error}"
        ) from error
    if replica.digest() != digest:
        membership.say(
            "this rank's replica still differs from the others after loading their state; "
            "does load_state_dict() of its optimizer restore what state_dict() returned?"
        )
