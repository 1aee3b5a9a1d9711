"""Lets Lightning's DDP strategy save and evaluate among the members that are present."""

import contextlib
import functools
import zlib
from collections.abc import Callable, Iterable
from typing import Any
from unittest import mock

import torch.distributed as dist

import papilio
from papilio import _native
from papilio._backend.group.group import Group
from papilio._backend.runtime import _program
from papilio._job.data.wrappers import is_indexed
from papilio.integrations import _callback


def sampler_of(loader: Any) -> Any:
    """The loader's distributed sampler. A loader without one may hold only this rank's data."""
    if not is_indexed(loader):
        return None
    sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
    is_split = type(sampler).__name__ in (
        "DistributedSampler",
        "DistributedSamplerWrapper",
        "UnrepeatedDistributedSamplerWrapper",
    )
    return sampler if is_split else None


def among_members(base: Any) -> type:
    """Extends a strategy, so that it relies neither on rank 0 nor on absent ranks."""

    class AmongMembers(base):
        sharing: list[int]  # the ranks among which the training data is split
        attached = False
        evaluates = False

        @property
        def world_size(self) -> int:
            return dist.get_world_size()  # that of the members, within papilio.live_world()

        @property
        def distributed_sampler_kwargs(self) -> dict[str, int]:
            if self.evaluates:
                return {"num_replicas": dist.get_world_size(), "rank": dist.get_rank()}
            return {"num_replicas": len(self.sharing), "rank": self.sharing.index(dist.get_rank())}

        def broadcast(self, obj: Any, src: int = 0) -> Any:
            if not self.attached:  # a restarted rank replays its predecessor's results
                return super().broadcast(obj, src)
            members = Group.of().gather().everyone
            with papilio.tolerant():  # the members have the same paths and decisions
                return super().broadcast(obj, src if src in members else min(members))

        def setup(self, trainer: Any) -> None:
            """Before a test or a prediction, it broadcasts the weights that all members have."""
            with papilio.tolerant() if self.attached else contextlib.nullcontext():
                super().setup(trainer)

        def reduce_boolean_decision(self, *args: Any, **kwargs: Any) -> bool:
            return tolerantly(super().reduce_boolean_decision, *args, **kwargs)

        def save_checkpoint(
            self, checkpoint: dict, filepath: Any, storage_options: Any = None
        ) -> None:
            if _callback.leads():
                self.checkpoint_io.save_checkpoint(checkpoint, filepath, storage_options)

        def remove_checkpoint(self, filepath: Any) -> None:
            if _callback.leads():
                self.checkpoint_io.remove_checkpoint(filepath)

    return AmongMembers


def tolerantly(act: Callable, *args: Any, **kwargs: Any) -> Any:
    with papilio.tolerant():
        return act(*args, **kwargs)


def gather_metric(state: Any, group: Any = None) -> list:
    """For torchmetrics. Only the members have trained, so only they have a training metric."""
    from torchmetrics.utilities.distributed import gather_all_tensors

    if group is None and not _native.load().evaluates():
        group = papilio.live_group()
    return gather_all_tensors(state, group)


def _digest(ranks: Iterable[int]) -> int:
    return zlib.crc32(bytes(ranks))


class Evaluation:
    """Runs one of Lightning's loops for validation, tests or predictions on all of its data."""

    def __init__(self, trainer: Any, loop: Any) -> None:
        self._trainer = trainer
        self._loop = loop
        self._members: list[int] | None = None  # among which its loaders are split
        _callback.wrap(loop, "run", self._run)
        _callback.wrap(loop, "setup_data", functools.partial(self._split, trainer.strategy))

    @staticmethod
    def _split(strategy: Any, set_up: Callable) -> None:
        strategy.evaluates = True
        try:
            set_up()
        finally:
            strategy.evaluates = False

    def _run(self, run: Callable) -> Any:
        group = Group.of()
        if self._trainer.sanity_checking or not group.is_member:  # nobody uses these results
            return tolerantly(run)
        # A rank that was away has another split than the members, and a new split has collectives.
        splits = group.gather(_digest(self._members or range(group.size))).everyone
        members = list(splits)
        if set(splits.values()) != {_digest(members)}:
            self._loop._combined_loader = None
        self._members = members
        with mock.patch.object(_program, "is_managed", True):
            result = run() if len(members) == group.size else self._run_without_absent_ranks(run)
        _program.end_evaluation()
        if self._trainer.state.fn != "fit":  # these return or write each rank's share
            self._require(members, "has ended during the evaluation")
        return result

    def _run_without_absent_ranks(self, run: Callable) -> Any:
        with papilio.live_world():
            self._loop.setup_data()
            loaders = getattr(self._loop._combined_loader, "flattened", [])
            shares = {getattr(sampler_of(one), "num_replicas", None) for one in loaders}
            if shares <= {dist.get_world_size()}:
                return run()
        self._require(list(range(Group.of().size)), "is absent, and the script splits the data")
        return run()

    @staticmethod
    def _require(ranks: list[int], cause: str) -> None:
        group = Group.of()
        lost = sorted(set(ranks) - group.gather().everyone.keys())
        if lost and group.is_member:
            error = papilio.PeerFailed(
                f"papilio: rank {group.rank} would evaluate only a part of the data, because rank "
                f"{lost[0]} {cause}. Give Lightning a loader over the whole dataset, and evaluate "
                "again"
            )
            error.ranks = tuple(lost)
            error.reason = "dead"
            raise error
