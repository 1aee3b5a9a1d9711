"""Refuses a miner whose batches no validator could repeat, because it would never be paid."""

import itertools

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from papilio._diloco.rounds.dealer import batch_size_of
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._job.data import samples
from papilio._job.data.data import Indexed
from papilio._job.data.order import Order
from papilio._job.data.shard_rules import Place
from papilio._job.definition.definition_rules import Difference, Section

MOST_PIECES = 8  # a replay makes at most so many batches of the samples that fit into one


def _loads_randomly(order: Order) -> bool:
    def summary(salt: int) -> list:
        source = order.source
        if order.reader is not None:
            reads = itertools.islice(order.reader.shards.read(0, Place(0), salt=salt), 1)
            return [samples.summarize(read.batch) for read in reads]
        assert isinstance(source, Indexed)  # other streams have the same batch size everywhere
        items = list(range(min(source.unit, source.drawn)))
        return list(map(samples.summarize, source.load_lists([items], salt)))

    return summary(0) != summary(1)


def require_replayable(training: DiLoCoTraining, order: Order) -> None:
    """Raises Diverged."""
    refuse = training.job.definition.refuse
    modules = list(training.replica.model.modules())
    shares_statistics = any(isinstance(module, torch.nn.SyncBatchNorm) for module in modules)
    if shares_statistics and training.replica.in_lockstep:
        refuse(
            [Difference(Section.SETTINGS, "SyncBatchNorm", "across ranks", "replayed per rank")],
            "Join with one rank, or train with plain BatchNorm",
        )
    own = batch_size_of(order)
    theirs = training.replica.totals.batch
    if theirs in (0, own) or not order.items_are_samples:
        return
    least = order.source.least if order.reader is None else order.reader.shards.least
    if least < own < theirs <= own * MOST_PIECES:  # with drop_last, only full batches are replayed
        return
    needs_full_steps = order.reader is not None and order.reader.shards.drops_last
    if own * order.accumulate * (1 if needs_full_steps else MOST_PIECES) < theirs:
        why = "its steps are too small"
    elif any(isinstance(module, _BatchNorm) for module in modules):
        why = "the model has batch normalization"
    elif _loads_randomly(order):
        why = "the loader draws random numbers for each batch"
    else:
        return
    refuse(
        [Difference(Section.BATCHES, "the batch size", own, theirs)],
        f"The validators could not verify this miner's work, because {why}. Use a batch size of "
        f"{theirs}, and accumulate gradients for larger steps",
    )
