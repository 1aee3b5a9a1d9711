"""Who is alive: ``leader()``, ``live_group()`` and ``live_world()``."""

import contextlib
import zlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import torch.distributed as dist
from torch.distributed.distributed_c10d import _world

from papilio import _torch_compat
from papilio._backend.group.group import Group
from papilio._backend.runtime import _program
from papilio._membership.discovery import discovery
from papilio._membership.followers import LiveGroups
from papilio._membership.membership import Membership

_in_live_world = False


class _Previous(NamedTuple):
    """A rank's newest live group."""

    identity: int
    usable: bool


def _is_member(group: Group) -> bool:
    membership = group.find(Membership)
    return membership.joined if membership else group.is_member


def _in_complete_replicas(group: Group, ranks: Iterable[int]) -> list[int]:
    membership = group.find(Membership)
    return membership.layout.complete(ranks) if membership else list(ranks)


def leader(group=None) -> int:
    """Returns the lowest live rank of the group. Use it instead of rank 0 for saving and logging.

    This is not a collective, so for some milliseconds after a death, ranks may still name the dead
    rank. A slow leader remains the leader until it is evicted. A restarted or evicted rank names
    another rank until it has rejoined. A miner is never the leader of a group with validators.

    In a job-driven loop, the others wait up to ``busy_timeout`` for the next step of a rank that
    this call has named, so it may evaluate or save.
    """
    _program.names_leader = True
    if _in_live_world and group is None:
        return 0
    handle = Group.of(group)
    lowest = _lowest_live_rank(handle)
    if membership := handle.find(Membership):
        membership.named_leader = lowest
        if lowest == handle.rank:
            membership.on_leading()
    return lowest


def _lowest_live_rank(handle: Group) -> int:
    if handle.credentials and not handle.credentials.has_slot:
        return 0  # which is never its own rank
    view, ranks = handle.view(), set(range(handle.size))
    if not _is_member(handle):
        ranks = set(_in_complete_replicas(handle, ranks - {handle.rank}))
        view = discovery.connect(handle, handle.store).newest_view() or view.replace(absent=())
    else:
        ranks -= {peer.rank for peer in handle.peers() if peer.state in ("dead", "left", "suspect")}
    return min(ranks - set(view.absent) - view.miners, default=handle.rank)


def live_group(group: dist.ProcessGroup | None = None) -> dist.ProcessGroup:
    """Returns a process group of the current members, with the ranks 0 to k - 1.

    Use it for calls that need every rank of their group: in evaluation, in contrastive
    losses, and as ``process_group`` of ``torch.distributed.checkpoint.save``. This is a collective,
    so all ranks must call it. Call it again for each use; it returns the same group until the
    members change. A rank that is not a member gets a group of its own.

    If a member dies after this call, the group behaves like any other. An evaluation or
    ``dcp.save`` then raises ``PeerFailed`` on all members, which can repeat it in a new group. A
    job discards a training step that has gathered. Bans do not apply in this group.
    """
    handle = Group.of(group)
    made = (live := LiveGroups.of(handle)).made
    _is_member(handle)  # leaves the job if the previous live group has evicted this rank
    usable = made and made[-1] in _world.pg_map and not Group.of(made[-1]).is_evicted
    newest = int(made[-1].group_name.rpartition("-")[2]) if made else 0
    table = handle.gather(_Previous(newest, bool(usable)))
    ranks = _in_complete_replicas(handle, table.everyone)
    ranks = ranks if handle.rank in ranks else [handle.rank]
    rows = table.only(ranks).everyone
    if set(rows.values()) == {_Previous(newest, True)} and made[-1].size() == len(ranks):
        return made[-1]
    # The previous group stays open, because an asynchronous save may still use it.
    live.discard(keep=1)
    child, parent = _open(handle, rows), group or dist.group.WORLD
    made.append(
        _torch_compat.register_group(child.backend, child.name, live.DESCRIPTION, parent, ranks)
    )
    return made[-1]


@contextlib.contextmanager
def live_world() -> Iterator[bool]:
    """Makes ``live_group()`` the default group within a ``with`` block. All ranks must enter it.

    Use it around a library's code that evaluates on all ranks or saves only on rank 0. Within the
    block, ``dist.get_rank()`` is 0 on the leader, and a new ``DistributedSampler`` divides the data
    among the members. Do not train there.

    A rank that is outside the job runs the block alone, and is never rank 0 there. The block's
    value is True on the leader: ``with papilio.live_world() as is_leader``.
    """
    global _in_live_world
    group = live_group()
    is_member = _is_member(Group.of())
    with _torch_compat.as_default_group(group) if is_member else _torch_compat.not_as_rank_zero():
        was_inside, _in_live_world = _in_live_world, True
        try:
            yield dist.get_rank() == 0
        finally:
            _in_live_world = was_inside


def _open(group: Group, rows: dict[int, _Previous]) -> Group:
    view, ranks = group.view().with_record(group.rank, group.record), list(rows)
    salt = 0 if group.is_member else group.generation + 1
    identity = zlib.crc32(repr(([view.records[r] for r in ranks], rows, salt)).encode(), view.id)
    membership = group.find(Membership)
    # After a step, the group can evict a rank that freezes right now.
    view = view.replace(number=1, step=int(membership is not None), fresh=())
    view = view.subview(ranks, ranks, identity, view.place)
    child = group.subgroup(f"live-{identity}", view, ranks.index(group.rank))
    if membership is not None:
        child.train_alone(replicas=True)
        child.set_busy_limit(membership.followers.busy_limit)
    return child
