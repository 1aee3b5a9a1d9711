"""Turns the sampler of one rank into one that covers the samples of all ranks."""

import copy
import itertools
from collections.abc import Iterator
from typing import Any

import torch
from torch.utils import data

from papilio._state import rng

_RANK_NAMES = ("rank", "process_index", "replica_id")
_SIZE_NAMES = ("num_replicas", "world_size", "num_processes")
_DRAWN_AT_ONCE = 256  # blocks, because changing the global generators is slow


def set_epoch(epoch: int, *things: Any) -> None:
    for thing in things:
        if hasattr(thing, "set_epoch"):
            thing.set_epoch(epoch)


def length_or_none(thing: Any) -> int | None:
    try:
        return len(thing)
    except (TypeError, NotImplementedError):
        return None


def split_of(sampler: Any) -> tuple[str, int] | None:
    """The attribute that holds the sampler's rank, and the number of ranks."""
    attributes = vars(sampler)
    name = next((name for name in _RANK_NAMES if type(attributes.get(name)) is int), None)
    size = next((attributes[name] for name in _SIZE_NAMES if name in attributes), None)
    if name is None or type(size) is not int or not 0 <= attributes[name] < size or size < 2:
        return None
    return name, size


class _Interleaved:
    """Takes a block from each rank's copy of a sampler in turn, as the ranks take their batches."""

    def __init__(self, sampler: Any, epoch: int | None, block: int) -> None:
        name, size = split_of(sampler) or ("rank", 1)
        self._block = block
        self._copies = []
        for rank in range(size):
            own = _with_shared_randomness(sampler, epoch, block, interleaves=True)
            setattr(own, name, rank)
            if epoch is not None:
                set_epoch(epoch, own)
            self._copies.append(own)

    def __len__(self) -> int:
        return sum(map(len, self._copies))

    def _blocks(self, sampler: Any, seed: int) -> Iterator[list]:
        sandbox = rng.Sandbox(seed)
        with sandbox.active():
            source = iter(sampler)
        while True:
            with sandbox.active():
                drawn = list(itertools.islice(source, _DRAWN_AT_ONCE * self._block))
            if not drawn:
                return
            yield from (drawn[at : at + self._block] for at in range(0, len(drawn), self._block))

    def __iter__(self) -> Iterator:
        """Copies that split one random order need one seed. Those that would then be equal draw
        their samples independently, and need a seed each."""
        seed = int(torch.randint(2**31, ()))
        starts = [
            repr(list(itertools.islice(self._blocks(copy.copy(sampler), seed), _DRAWN_AT_ONCE)))
            for sampler in self._copies[:2]
        ]
        spread = int(starts[0] == starts[1])
        ranks = [self._blocks(own, seed + spread * rank) for rank, own in enumerate(self._copies)]
        turns = itertools.zip_longest(*ranks, fillvalue=[])
        return (item for blocks in turns for block in blocks for item in block)


def _with_shared_randomness(sampler: Any, epoch: int | None, block: int, interleaves: bool) -> Any:
    sampler = copy.copy(sampler)
    if isinstance(getattr(sampler, "generator", None), torch.Generator):
        sampler.generator = torch.default_generator
    if hasattr(sampler, "sampler"):
        inner_block = getattr(sampler, "batch_size", None) or block
        sampler.sampler = for_all_ranks(sampler.sampler, epoch, inner_block, interleaves)
    return sampler


def _undivided(sampler: data.DistributedSampler) -> data.DistributedSampler:
    sampler.num_replicas, sampler.rank = 1, 0
    sampler.num_samples = sampler.total_size = len(sampler.dataset)
    return sampler


def _covers_dataset_once(sampler: data.DistributedSampler) -> bool:
    """A subclass may repeat samples, or select some of them."""
    ranks = sampler.num_replicas
    return abs(len(sampler) * ranks - len(sampler.dataset)) < ranks


def for_all_ranks(sampler: Any, epoch: int | None, block: int, interleaves: bool = True) -> Any:
    """Returns a sampler that covers all ranks' samples and draws from the global generator.

    ``block`` is the batch size. Without an ``epoch``, the result only has the right length.
    Without ``interleaves``, only a DistributedSampler counts as split by rank.
    """
    if not hasattr(sampler, "__dict__"):
        return sampler
    is_distributed = isinstance(sampler, data.DistributedSampler)
    is_split = interleaves and split_of(sampler) is not None
    if is_split and not (is_distributed and _covers_dataset_once(sampler)):
        return _Interleaved(sampler, epoch, block)
    has_generator = getattr(sampler, "generator", None) is not None
    if is_distributed or has_generator or hasattr(sampler, "sampler"):
        sampler = _with_shared_randomness(sampler, epoch, block, interleaves)
    if is_distributed:
        sampler = _undivided(sampler)
    if epoch is not None:
        set_epoch(epoch, sampler)
    return sampler
