"""Gives a miner batches that a validator can repeat, or refuses it, as it would never be paid."""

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
from papilio._miners.rules import workload
from papilio._miners.rules.workload import Batching, Needs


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


def least_batch(model: torch.nn.Module) -> int:
    return 2 if any(isinstance(module, _BatchNorm) for module in model.modules()) else 1


def _needs_of(model: torch.nn.Module, order: Order, theirs: int) -> tuple[Needs, str]:
    """Also returns why a replay needs the miner's exact batches."""
    why = ""
    if (least := least_batch(model)) > 1:
        why = "the model has batch normalization"
    elif _loads_randomly(order):
        why = "the loader draws random numbers for each batch"
    is_whole = bool(why)
    if order.reader is not None:
        why = why or "its batches are too small for the shards of a stream"
    reader = order.reader
    drops_last = order.source.least > 1 if reader is None else reader.shards.drops_last
    return Needs(theirs if drops_last else min(least, theirs), is_whole, bool(why)), why


def require_exact_batches(training: DiLoCoTraining, order: Order) -> None:
    """For a script whose steps draw random numbers, which depend on the batches' shapes."""
    own, theirs = batch_size_of(order), training.replica.totals.batch
    if order.items_are_samples and own != theirs:
        least = _needs_of(training.replica.model, order, theirs)[0].least
        if not workload.is_exact(own, theirs, least):
            training.job.definition.refuse(
                [Difference(Section.BATCHES, "the samples of a batch", own, theirs)],
                "The validators could not verify this miner's work, because the script draws "
                f"random numbers for each batch. Use a batch size of {theirs}",
            )


def fit_batches(training: DiLoCoTraining, order: Order, ranks: int) -> None:
    """Lowers the batch size of a miner with that many ranks if necessary. Raises Diverged."""
    refuse = training.job.definition.refuse
    modules = list(training.replica.model.modules())
    shares_statistics = any(isinstance(module, torch.nn.SyncBatchNorm) for module in modules)
    if shares_statistics and training.replica.in_lockstep:
        refuse(
            [Difference(Section.SETTINGS, "SyncBatchNorm", "across ranks", "replayed per rank")],
            "Join with one rank, or train with plain BatchNorm",
        )
    totals = training.replica.totals
    own = Batching(1, order.accumulate, ranks)
    step = training.validator_step(order)
    theirs = Batching(1, step, training.validator_ranks)
    needs, why = Needs(1, False, False), ""
    if order.items_are_samples and totals.batch:
        own = own._replace(batch=batch_size_of(order))
        theirs = Batching(totals.batch, max(1, step // totals.batch), theirs.ranks)
        if own.batch != theirs.batch or own.step > theirs.step:
            needs, why = _needs_of(training.replica.model, order, theirs.batch)
    batch = workload.fitting_batch(own, theirs, needs)
    if not batch:
        is_large = own.step > theirs.step
        why = "its steps are too large" if is_large else why or "its steps are too small"
        refuse(
            [Difference(Section.BATCHES, "the samples of a step", own.step, theirs.step)],
            f"The validators could not verify this miner's work, because {why}. Use a batch size "
            f"of {totals.batch}, and at most {workload.LARGEST_STEP} times their samples in a step "
            "of all ranks",
        )
    if batch < own.batch:
        order.limit_batches(batch)
        training.job.membership.say(
            f"gets batches of {batch} samples instead of {own.batch}, so that the validators can "
            "verify its work"
        )
