"""Makes the members' replicas equal. Rejoining, repair and resuming all use this one transfer."""

import collections
import time
from collections.abc import Callable, Collection
from typing import NamedTuple, NoReturn

import torch

from papilio._errors import Diverged, Evicted, PeerFailed
from papilio._job.transfer.donors import LACKS, Doubt, plan
from papilio._job.transfer.per_rank import Likeness, PerRankState
from papilio._job.transfer.transfer import Donor, receive
from papilio._membership.membership import Membership
from papilio._state.finite import stopped
from papilio._state.replica import Replica

_TRIES = 3


class _Holding(NamedTuple):
    digest: int
    original: bool  # this rank has not taken over the state
    fingerprints: list
    likeness: int
    doubt: int


def synchronize(
    membership: Membership,
    replica: Replica,
    lacks: bool = False,
    is_suspect: bool = False,
    on_tie: Callable[[list[list[int]]], None] = lambda rivals: None,
) -> bool:
    """A collective: ranks that lack the state, or have another one than most, receive it.

    Returns whether this rank did. Donors serve their live tensors while they wait in the next
    gather, in which the coordinator can still evict a receiver that freezes. If states are equally
    common, all members first call ``on_tie`` with the rivals for each shard.
    """
    replica.reshard()
    layout = membership.layout
    shard = layout.replica_of[membership.rank].index(membership.rank)
    has_copies = len(layout.replicas) > 1
    digest = LACKS if lacks else replica.digest() if has_copies else 0
    damage = None
    doubt = Doubt.SUSPECT if is_suspect else Doubt.NONE
    failures, received = 0, False
    serving: dict[int, Donor] = {}
    attempts: collections.Counter[int] = collections.Counter()
    per_rank = membership.group.find(PerRankState)
    has_examined = has_compared = False
    while True:
        likeness = per_rank.likeness if per_rank else Likeness.EQUAL
        own = _Holding(
            digest, not (lacks or received), replica.fingerprints(), int(likeness), int(doubt)
        )
        table = membership.gather(own)
        if not membership.joined:
            return False
        _end_serving(membership, serving, table.miners)
        doubts = table.map(lambda one: one.doubt).everyone
        transfers = plan(table.map(lambda one: one.digest), layout, membership.returned, doubts)
        if transfers is None:
            who = "validator" if table.miners else "member"
            raise PeerFailed(f"papilio: no {who} holds a state; start the whole job again")
        behind = {rank for one in transfers for rank in one.receivers}
        if behind and not has_examined:  # it reads the whole state, so equal states are spared
            has_examined = True
            if not lacks and (damage := replica.damage()):
                doubt = Doubt.NOT_FINITE
            continue
        lacking = {rank for rank, one in table.everyone.items() if one.digest == LACKS}
        if per_rank and not has_compared and behind - lacking - table.miners:
            has_compared = True
            per_rank.compare(holds_state=digest != LACKS)
            digest = LACKS if digest == LACKS else replica.digest()
            continue
        likeness = Likeness(max(one.likeness for one in table.validators.values()))
        if likeness != Likeness.EQUAL:
            behind &= lacking
            transfers = [
                one._replace(receivers=[rank for rank in one.receivers if rank in lacking])
                for one in transfers
            ]
        if likeness == Likeness.DISTINCT and behind:
            if membership.rank in behind:
                _refuse_copy(membership)
            continue  # these ranks leave instead of coming to the next gather
        current = {rank: one for rank, one in table.validators.items() if rank not in behind}
        replica.classify({rank: one.fingerprints for rank, one in current.items() if one.original})
        if not behind:
            return received
        for transfer in transfers:
            if transfer.receivers and doubts[transfer.donors[0]] == Doubt.NOT_FINITE:
                cause = f"no member has a finite state{f' ({damage})' if damage else ''}"
                raise stopped(membership.rank, replica.position, cause)
        common, donors, receivers, _ = transfers[shard]
        if likeness == Likeness.EQUAL and any(one.rivals for one in transfers):
            on_tie([one.rivals for one in transfers])
        attempts.update(receivers)
        membership.expel(rank for rank in table.miners if attempts[rank] > _TRIES)
        if drifted := [rank for rank in receivers if table.everyone[rank].digest != LACKS]:
            ranks = ", ".join(map(str, drifted))
            replica.say_once(f"rank {ranks} had drifted from the others and takes over their state")
        if membership.rank in donors:
            state = replica.snapshot(replica.parts())
            serving = {rank: Donor(membership.group, rank, state) for rank in receivers}
        elif membership.rank in receivers:
            try:
                _take_over(membership, replica, donors, common)
                digest, received = common, True
                doubt = Doubt(doubts[donors[0]])
            except Exception as error:
                digest, failures = LACKS, failures + 1
                if failures == _TRIES or not isinstance(error, PeerFailed | Evicted):
                    membership.withdraw()
                    raise


def _refuse_copy(membership: Membership) -> NoReturn:
    membership.withdraw()
    raise Diverged(
        f"papilio: rank {membership.rank} cannot take over the job's state, because each rank has "
        "its own values of the parameters that DDP ignores; start the whole job again"
    )


def _end_serving(
    membership: Membership, serving: dict[int, Donor], miners: Collection[int]
) -> None:
    """A receiver ends its transfer before it comes to the gather, but a miner might not."""
    began = time.monotonic()
    for rank, donor in serving.items():
        if rank in miners:
            patience = membership.group.option("patience")
            donor.thread.join(began + patience - time.monotonic())
            if donor.thread.is_alive():
                membership.expel([rank])
        donor.thread.join()


def _take_over(membership: Membership, replica: Replica, donors: list[int], digest: int) -> None:
    early = replica.early if membership.links else None
    received = receive(membership.group, donors, replica.snapshot(replica.parts()), early)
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
