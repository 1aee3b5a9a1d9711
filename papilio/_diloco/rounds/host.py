"""The ranks that train one model together, with DDP or divided. They take decisions together."""

import base64
import contextlib
import zlib
from typing import Any, NamedTuple

import numpy as np
import torch.distributed as dist

from papilio._backend.group.group import Group
from papilio._backend.group.table import Row, decode, encode
from papilio._backend.runtime import _nccl_groups
from papilio._diloco.model.host_mesh import host_ranks
from papilio._diloco.model.member_link import MemberLink
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._errors import PapilioError
from papilio._job.transfer.transfer import Donor, receive
from papilio._state import companions


def adopt_nccl_groups(model: Any) -> None:
    """Lets DDP over NCCL survive the loss of a rank. The Papilio group still sums with NCCL."""
    if _nccl_groups.of_program():
        among = companions.candidates(companions.unwrapped(model))
        for ddp in companions.wrappers_of(model.parameters(), among):
            if _nccl_groups.is_pure(ddp.process_group):
                _nccl_groups.take_over(ddp.process_group)


def group_of(wrappers: list, outer: Any) -> Any:
    """The process group of these DDP modules, or None."""
    groups = {ddp.process_group for ddp in wrappers}
    if not groups:
        return None
    group = groups.pop()
    with contextlib.suppress(ValueError):
        if not groups and Group.of(group) != Group.of(outer):
            return group
    raise ValueError(
        "papilio: DiLoCo needs a plain model, or one in DDP with a Papilio or NCCL group for the "
        "ranks of this host: DistributedDataParallel(model, process_group=papilio.host_group())"
    )


def host_group() -> dist.ProcessGroup:
    """Creates a process group of the ranks that this host's launcher has started.

    Call it once on every rank. It is meant for DDP within a host, under ``DiLoCo``.
    """
    return dist.new_group(host_ranks("host_group()"), use_local_synchronization=True)


class ShardedHost:
    """The ranks that divide one model. Unlike those of DDP, they are never apart."""

    def __init__(self, training: DiLoCoTraining, link: MemberLink) -> None:
        self.first = link.ranks[0]
        self.size = len(link.ranks)
        self._membership = training.membership
        self._link = link

    def gather(self, row: Row) -> list[Row]:
        rows = self._link.gather("the end of a step", encode(row))
        return list(decode(dict(enumerate(rows)), row, frozenset()).everyone.values())

    def any(self, flag: object) -> bool:
        return any(self.gather(bool(flag)))

    def share(self, text: str) -> tuple[int, list[str]]:
        index = self._link.ranks.index(self._membership.rank)
        return index, self._link.gather("the end of a step", text)

    def add_up(self, table: np.ndarray) -> np.ndarray:
        """A collective. Returns the sum of the ranks' tables for their parts of the model."""
        _, texts = self.share(base64.b64encode(table.tobytes()).decode())
        parts = [np.frombuffer(base64.b64decode(text), table.dtype) for text in texts]
        with np.errstate(all="ignore"):
            return np.sum(parts, 0).reshape(table.shape)

    def must_leave(self, is_outside: bool) -> bool:
        return self.any(is_outside)

    def leave(self) -> None:
        pass

    def should_regroup(self) -> bool:
        return False

    def regroup(self, trains: bool) -> bool:
        self._membership.gather(_Standing(apart=False, ready=trains))  # other hosts may use DDP
        return False


class _Standing(NamedTuple):
    apart: bool
    ready: bool


class Host:
    """Without DDP, or until a restarted rank is back in the group, it has only this rank."""

    def __init__(self, training: DiLoCoTraining, outer: Any) -> None:
        self._training = training
        self._job = training.job
        self._ranks: list[int] = []  # in the job's group
        if (found := group_of(training.replica.wrappers, outer)) is not None:
            self._group = Group.of(found)
            self._group.train_alone(replicas=True)
            self._group.count_alone()
            ranks = dist.get_process_group_ranks(found)
            self._ranks = [dist.get_group_rank(outer or dist.group.WORLD, rank) for rank in ranks]
            training.membership.followers.release(self._group)

    @property
    def first(self) -> int:
        return min(self._ranks, default=self._job.membership.rank)

    @property
    def size(self) -> int:
        return max(1, len(self._ranks))

    def gather(self, row: Row) -> list[Row]:
        """A collective. The ranks of one host trust each other."""
        rows = list(self._group.gather(row).everyone.values()) if len(self._ranks) > 1 else [row]
        if self._apart:  # until an evicted rank leaves, DDP would scale its gradients down
            self.leave()
        return rows

    def any(self, flag: object) -> bool:
        return any(self.gather(bool(flag)))

    def share(self, text: str) -> tuple[int, list[str]]:
        """A collective. Returns this rank's place among the ranks, and their texts."""
        if len(self._ranks) < 2:
            return 0, [text]
        rows = self._group.gather_bytes(text.encode()).everyone
        return list(rows).index(self._group.rank), [one.decode() for one in rows.values()]

    def add_up(self, table: np.ndarray) -> np.ndarray:
        """Each rank has the whole model."""
        return table

    def must_leave(self, is_outside: bool) -> bool:
        return is_outside

    def leave(self) -> None:
        if len(self._ranks) > 1 and not self._group.is_alone:
            self._group.withdraw()

    @property
    def _apart(self) -> bool:
        return len(self._ranks) > 1 and not self._group.is_member

    @property
    def _ready(self) -> bool:
        """DDP regroups its buckets once, with a collective, so a new rank must do that alone."""
        return self._job.local_steps >= 3

    def should_regroup(self) -> bool:
        members = self._job.membership.members
        return self._apart and self._ready and sum(rank in members for rank in self._ranks) > 1

    def regroup(self, trains: bool) -> bool:
        """A collective of the job. Returns whether this rank's unsent progress was replaced.

        A rank that waits for data or for the end is at another place than one that ``trains``.
        """
        replica, rank = self._training.replica, self._job.membership.rank
        table = self._job.membership.gather(_Standing(self._apart, self._ready and trains)).everyone
        present = [one for one in self._ranks if one in table]
        if len(present) < 2 or not all(table[one].ready for one in present):
            return False
        donor = min(present, key=lambda one: table[one].apart)
        if not (takers := [one for one in present if table[one].apart and one != donor]):
            return False
        self._install(present)
        parts = replica.local_parts()
        state = replica.snapshot(parts, step=replica.step)
        serving = [Donor(self._group, self._ranks.index(r), state) for r in takers if rank == donor]
        if rank in takers:
            self._take_over(donor, state, parts)
        self.gather(None)
        for one in serving:
            one.thread.join()
        return rank in takers

    def _install(self, present: list[int]) -> None:
        view, rounds = self._job.group.view(), self._training.replica.totals.rounds
        self.leave()
        identity = zlib.crc32(f"{self._ranks} {rounds}".encode(), view.id)
        # After a step, the group can evict a rank that freezes right now.
        view = view.replace(step=1, fresh=(), returned=())
        self._group.install(view.subview(self._ranks, present, identity, self._group.view().place))
        self._group.set_busy_limit(self._training.busy_limit)

    def _take_over(self, donor: int, state: Any, parts: dict[str, Any]) -> None:
        replica = self._training.replica
        try:
            received = receive(self._group, [self._ranks.index(donor)], state)
        except PapilioError:  # the state is partly overwritten
            self.leave()
            replica.weights.reset(trains=True)
            replica.clear_damage()
        else:
            replica.load(received, parts, f"rank {donor}")
            replica.step = received.get("step")
            self._job.membership.say(f"shares its gradients with rank {donor} from now on")
