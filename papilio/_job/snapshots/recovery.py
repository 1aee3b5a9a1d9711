"""Finds the snapshot from which all ranks resume after a restart, and loads it."""

import functools
import pathlib
from typing import Any

from papilio._backend.runtime import _progress
from papilio._job.checkpoints import checkpoint_files, tensor_files
from papilio._job.snapshots import neighbours, rules
from papilio._job.snapshots.area import DATA, Area
from papilio._job.snapshots.areas import Areas
from papilio._job.snapshots.rules import Choice, Offer
from papilio._membership.membership import Membership
from papilio._state import finite
from papilio._state.replica import Replica
from papilio._state.snapshot import Received


def _damage(area: Area) -> str:
    """Nothing may be loaded before this has passed on all ranks, because a job without checkpoints
    would otherwise start from a mixture."""
    assert area.label is not None
    try:
        index = area.index()
        tensors = tensor_files.in_place(index["tensors"], area.tensors(area.label.size), DATA)
    except (ValueError, OSError) as error:
        return str(error)
    if name := finite.first_ruined({name: tensors[name] for name in index["weights"]}):
        return f"{name} has NaN or Inf"
    has_nan = finite.have_nan(tensors[name] for name in index["moments"])
    return "the optimizer's state has NaN" if has_nan else ""


def _fetch(membership: Membership, areas: Areas, choice: Choice) -> Area | None:
    """A collective. Returns the area with this rank's part, unless its neighbour has failed."""
    group, rank = membership.group, membership.rank
    copy = areas.copy_of(choice.number)
    wanting = [owner for owner, holder in choice.holders.items() if holder == rank != owner]
    sending = neighbours.Transfer(
        *(functools.partial(neighbours.send, group, to, copy, lambda: True) for to in wanting)
    )
    if (holder := choice.holders[rank]) != rank:
        advance = functools.partial(_progress.advance, "receiving a snapshot")
        neighbours.receive(group, holder, areas.oldest_own(), areas.grant.start, advance)
    sending.wait()
    return areas.own_of(choice.number)


def find(membership: Membership, areas: Areas, checkpoint: int) -> Choice | None:
    """A collective. ``checkpoint`` is the number of the newest one that this rank sees.

    The job's other snapshots are erased, because their numbers will be used again.
    """
    group = membership.group
    checkpoint = max(membership.gather(checkpoint).everyone.values())
    areas.erase_those_of_this_start()
    while True:
        offers = [Offer(*one) for row in group.gather_json(areas.offers()).values() for one in row]
        membership.assemble()  # raises if a rank has died, whose offers are then missing
        choice = rules.choose(offers, group.size, checkpoint)
        if choice is None or choice.is_suspect:
            break
        area = _fetch(membership, areas, choice)
        why = _damage(area) if area else "its neighbour cannot send it"
        if why:
            membership.say(f"cannot use its part of a snapshot, because {why}")
            if area:
                area.erase()
        failed = [rank for rank, has in membership.gather(bool(why)).everyone.items() if has]
        if not failed:
            areas.keep_only({choice.number, choice.copied})
            membership.assemble()
            return choice
        if any(choice.holders[owner] == membership.rank != owner for owner in failed):
            areas.erase_copy_of(choice.number)
    if choice and membership.rank == 0:
        membership.say(
            f"the job has failed {rules.TRIES} times after it resumed from the same snapshot, so "
            "it goes back to its checkpoint"
        )
    elif choice is None and membership.rank == 0 and _newer(offers, checkpoint):
        membership.say("no snapshot is complete on all ranks")
    areas.keep_only(set())
    membership.assemble()
    return None


def _newer(offers: list[Offer], checkpoint: int) -> bool:
    return any(offer.checkpoints >= checkpoint for offer in offers)


def read(area: Area, replica: Replica, parts: dict[str, Any]) -> Received:
    """Reads into the tensors of these parts where they fit."""
    index = area.index()
    received = Received(index["structure"].encode(), replica.snapshot(parts))
    tensors = checkpoint_files.local_tensors(received, None)
    tensor_files.read(pathlib.Path(area.path), index["tensors"], tensors)
    return received
