"""Makes the members' replicas equal. Rejoining, repair and resuming all use this one transfer."""

import collections
from collections.abc import Collection, Hashable, Mapping
from typing import TypeVar

from papilio._elastic.membership import Membership
from papilio._elastic.replica import Replica
from papilio._elastic.transfer import MOST_DONORS, Donor, receive
from papilio._errors import Diverged, Evicted, PeerFailed

_LACKS = -1  # instead of a digest
_TRIES = 3
_Value = TypeVar("_Value", bound=Hashable)


def prevailing(values: Mapping[int, _Value], returned: Collection[int]) -> _Value:
    """The most common value. A tie goes to a rank that never left, and then to the lowest one."""
    counts = collections.Counter(values.values())
    return values[min(values, key=lambda rank: (-counts[values[rank]], rank in returned, rank))]


def _holders(membership: Membership, digests: dict[int, float]) -> list[int]:
    """The ranks that have the prevailing state of their shard."""
    holders = []
    for ranks in membership.layout.counterparts:
        if not (theirs := {rank: digests[rank] for rank in ranks if rank in digests}):
            raise PeerFailed("papilio: no member holds a state; start the whole job again")
        common = prevailing(theirs, membership.returned)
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
    serving: list[Donor] = []
    while True:
        table = membership.gather([digest, not (lacks or received), *replica.fingerprints()])
        if not membership.joined:
            return False
        for donor in serving:
            donor.thread.join()
        digests = {rank: row[0] for rank, row in table.items() if row[0] != _LACKS}
        current = _holders(membership, digests)
        replica.classify(table[rank][2:] for rank in current if table[rank][1])
        if len(current) == len(table):
            return received
        holders = [rank for rank in current if rank in counterparts]
        common = digests[holders[0]]
        receivers = [rank for rank in table if rank in counterparts and rank not in holders]
        donors = sorted(holders, key=lambda rank: rank in membership.returned)[:MOST_DONORS]
        if drifted := [rank for rank in receivers if rank in digests]:
            ranks = ", ".join(map(str, drifted))
            replica.say_once(f"rank {ranks} had drifted from the others and takes over their state")
        if membership.rank in donors:
            state = replica.snapshot(replica.parts())
            serving = [Donor(membership.backend, rank, state) for rank in receivers]
        elif membership.rank in receivers:
            try:
                _take_over(membership, replica, donors, common)
                digest, received = common, True
            except Exception as error:
                digest, failures = _LACKS, failures + 1
                if failures == _TRIES or not isinstance(error, PeerFailed | Evicted):
                    membership.withdraw()
                    raise


def _take_over(membership: Membership, replica: Replica, donors: list[int], digest: float) -> None:
    early = replica.early if membership.links else None
    received = receive(membership.backend, donors, replica.snapshot(replica.parts()), early)
    replica.early = {}
    replica.per_rank |= set(replica.undecided) - set(received.keys())
    try:
        replica.load(received, replica.parts(), f"rank {donors[0]}")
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
