"""The ranks of a member that need the same batch. Only the first of them, the reader, gets units
of data and counts samples. The others load what it has taken."""

from typing import Any

from papilio._diloco.model.member_link import MemberLink
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._job.data import samples, shared_batches
from papilio._job.data.order import Order
from papilio._job.data.readers import UNDECLARED, context_needs_same
from papilio._state import roles


class BatchGroup:
    """The methods are collectives of the whole member."""

    def __init__(
        self, link: MemberLink, rank: int, groups: list[list[int]], training: DiLoCoTraining
    ) -> None:
        reader = next(ranks[0] for ranks in groups if rank in ranks)
        self.is_reader = rank == reader
        self._groups = groups
        self._say = training.replica.say_once
        self._shared = training.shared_batches
        self._link = link
        self._rank = rank
        self._reader = reader

    def of_reader(self, value: Any) -> Any:
        """Returns the JSON value that this rank's reader has passed."""
        return self._link.gather("the next batch", value)[self._link.ranks.index(self._reader)]

    def verify(self, batch: Any, step: int) -> None:
        """Raises Diverged on all ranks of the member if those of a group differ."""
        rows = self._link.gather("the comparison of a batch", samples.fingerprints(batch))
        prints = dict(zip(self._link.ranks, rows, strict=True))
        for ranks in self._groups:
            if paths := self._shared.differences([[prints[rank]] for rank in ranks], self._say):
                raise shared_batches.mismatch(ranks, step, paths)
        self._shared.has_compared = True

    def require_equal_loaders(self, order: Order) -> None:
        workers = getattr(order.loader, "num_workers", 0)
        size = order.source.unit if order.reader is None else order.reader.shards.unit
        own = [size, order.source.least, workers, order.accumulate]
        if own != self.of_reader(own):
            raise ValueError(
                f"papilio: rank {self._rank} shares its batches with rank {self._reader}, so both "
                "need the same batch_size, drop_last, num_workers and accumulate"
            )


def open_batch_group(training: DiLoCoTraining, same: list[list[int]] | None) -> BatchGroup | None:
    """Returns None if each rank reads its own data. It is a collective of a divided member."""
    job = training.job
    rank = job.membership.rank
    tensors = training.replica.tensors
    training.bad_steps.readers = {}
    if same is None:
        if tensors and tensors.grid.is_declared and len(tensors.ranks) > 1:
            raise ValueError(UNDECLARED)
        if tensors and (names := roles.context_dimensions(training.replica.model)):
            raise ValueError(context_needs_same(names))
        return None
    own = sorted(next((ranks for ranks in same if rank in ranks), [rank]))
    groups = {rank: own}
    if tensors:
        rows = tensors.link.gather("the start of job.batches()", own)
        groups = dict(zip(tensors.link.ranks, rows, strict=True))
    for ranks in groups.values():
        if len(ranks) != len(own) or any(groups.get(other) != ranks for other in ranks):
            raise ValueError(
                f"papilio: same= must divide the ranks {list(groups)} of a member into groups of "
                f"equal size, but has the group {ranks}. Name only dimensions within a member, "
                "and declare the members with DiLoCo(replicas=...) or papilio.host_mesh()"
            )
    if tensors is None or len(own) == 1:
        return None
    if job.is_miner or job.settings.audit:
        raise ValueError(
            "papilio: ranks cannot share batches on a miner or in a job with audits; divide this "
            "member's model with fully_shard() alone"
        )
    distinct = [ranks for first, ranks in groups.items() if first == ranks[0]]
    training.bad_steps.readers = {member: ranks[0] for member, ranks in groups.items()}
    return BatchGroup(tensors.link, rank, distinct, training)
