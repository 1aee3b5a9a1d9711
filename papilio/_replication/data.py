"""Reads the batches of an ordinary DataLoader by their position in an epoch."""

import copy
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch.utils import data
from torch.utils._pytree import tree_map

from papilio._state import rng
from papilio._state.snapshot import Snapshot

_FINGERPRINTED = 64  # indices
_DRAWN_AT_ONCE = 4096  # indices


def _set_epoch(epoch: int, *things: Any) -> None:
    for thing in things:
        if hasattr(thing, "set_epoch"):
            thing.set_epoch(epoch)


def _for_whole_dataset(sampler: Any, epoch: int) -> Any:
    """A copy that covers all ranks' samples and draws from the global generator."""
    if not hasattr(sampler, "__dict__"):
        return sampler
    shards = isinstance(sampler, data.DistributedSampler)
    if shards or getattr(sampler, "generator", None) is not None or hasattr(sampler, "sampler"):
        sampler = copy.copy(sampler)
        if shards:
            sampler.num_replicas, sampler.rank = 1, 0
            sampler.num_samples = sampler.total_size = len(sampler.dataset)
        if isinstance(getattr(sampler, "generator", None), torch.Generator):
            sampler.generator = torch.default_generator
        if hasattr(sampler, "sampler"):
            sampler.sampler = _for_whole_dataset(sampler.sampler, epoch)
    _set_epoch(epoch, sampler)
    return sampler


def _variant(loader: data.DataLoader, **attributes: Any) -> data.DataLoader:
    """A copy keeps the subclass and all options; DataLoader forbids setting these directly."""
    variant = copy.copy(loader)
    vars(variant).update(attributes, _iterator=None, in_order=True, generator=torch.Generator())
    return variant


def _length(batch: Any) -> int:
    """The first dimension of the first tensor, or 1."""
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    if isinstance(batch, list | tuple):
        return next((size for size in map(_length, batch) if size != 1), 1)
    return len(batch) if getattr(batch, "ndim", 0) else 1


def copy_of(batch: Any) -> Any:
    """deepcopy() alone would copy the whole dataset of which a tensor is a view."""
    return tree_map(lambda one: one.clone() if torch.is_tensor(one) else copy.deepcopy(one), batch)


def _after_seeding(seed: int, indices: Any) -> Any:
    rng.seed_global(seed)
    return indices


class _SeedsWorker(NamedTuple):
    """A loader's worker unpickles indices right before it fetches them, so this seeds the random
    augmentation of one batch without a wrapper around the user's dataset."""

    seed: int
    indices: Any

    def __reduce__(self) -> tuple:
        return _after_seeding, tuple(self)


class _Feed:
    """A sampler whose indices can be replaced, so that persistent workers stay alive."""

    indices: Iterator

    def __iter__(self) -> Iterator:
        return self.indices


class Indexed:
    """A map-style dataset. Each rank loads only its own batches."""

    def __init__(self, loader: data.DataLoader, repeatable: bool) -> None:
        self._repeatable = repeatable
        self._batches = loader.batch_sampler
        self._by_sample = type(self._batches) is data.BatchSampler
        self.unit: int = self._batches.batch_size if self._by_sample else 1
        self._least = self.unit if self._by_sample and self._batches.drop_last else 1
        self._role = role = "sampler" if self._batches is None else "batch_sampler"
        self._sampler = self._batches.sampler if self._by_sample else getattr(loader, role)
        self._feed = _Feed()
        self._loader = _variant(loader, **{role: self._feed})

    def open(self, epoch: int, seed: int) -> int:
        """Begins an epoch, and returns the fingerprint of its order."""
        _set_epoch(epoch, self._loader.dataset)
        self._seed, self._sandbox = seed, rng.Sandbox(seed)
        with self._sandbox.active():
            self._source = iter(_for_whole_dataset(self._sampler, epoch))
        self._order: list = []
        self._expected: tuple = ()
        self.has(0)
        size = len(self._loader.dataset) if hasattr(self._loader.dataset, "__len__") else None
        dataset = self._loader.dataset
        split = list(dataset.indices[:_FINGERPRINTED]) if isinstance(dataset, data.Subset) else None
        return Snapshot([size, self._order[:_FINGERPRINTED], split]).stored_digest()

    def digest_of_first_batch(self) -> int:
        with rng.Sandbox(self._seed).active():
            digest = Snapshot(self.load(0, 0)).digest()
        self._loader._iterator = None  # these workers have the same seed on all ranks
        self.close()
        return digest

    def has(self, item: int) -> bool:
        """Draws lazily, because a sampler may be endless."""
        if (missing := item + self.unit - len(self._order)) > 0:
            with self._sandbox.active():
                self._order += itertools.islice(self._source, max(missing, _DRAWN_AT_ONCE))
        return item + self._least <= len(self._order)

    def samples(self, item: int, batch: Any) -> int:
        return _length(batch) if self._batches is None else len(self._indices(item))

    def _indices(self, item: int) -> Any:
        item = item if self.has(item) else 0
        return self._order[item : item + self.unit] if self._by_sample else self._order[item]

    def _request(self, item: int) -> Any:
        if not self._repeatable:
            return self._indices(item)
        return self._seeded(rng.derive(self._seed, item), self._indices(item))

    def _seeded(self, seed: int, indices: Any) -> Any:
        return (_SeedsWorker if self._loader.num_workers else _after_seeding)(seed, indices)

    def reloader(self, item: int) -> Callable[[], tuple]:
        return functools.partial(self._reload, rng.derive(self._seed, item), self._indices(item))

    def _reload(self, seed: int, indices: Any) -> tuple:
        workers = min(self._loader.num_workers, 1)  # a dataset may work only in a worker
        only = {self._role: [self._seeded(seed, indices)]}
        return tuple(_variant(self._loader, num_workers=workers, persistent_workers=False, **only))

    def load(self, item: int, stride: int) -> Any:
        """The batch that begins at ``item``, or the first batch if there is none."""
        if (item, stride) != self._expected:
            self._feed.indices = map(self._request, itertools.count(item, stride))
            self._loader.generator.manual_seed(self._seed + item)
            self._iterator = iter(self._loader)
        self._expected = (item + stride, stride)
        return next(self._iterator)

    def close(self) -> None:
        self._iterator, self._expected = iter(()), ()


class Streamed:
    """An iterable dataset. It has no index, so each rank reads all batches and keeps its own."""

    unit = 1

    def __init__(self, loader: Any) -> None:
        # Persistent workers would carry random states that a restarted rank does not have.
        is_loader = isinstance(loader, data.DataLoader)
        self._loader = _variant(loader, persistent_workers=False) if is_loader else loader

    def open(self, epoch: int, seed: int) -> int:
        _set_epoch(epoch, getattr(self._loader, "dataset", self._loader))
        self._opened, self._sandbox = (epoch, seed), rng.Sandbox(seed)
        if isinstance(self._loader, data.DataLoader):
            self._loader.generator.manual_seed(seed)
        with self._sandbox.active():
            self._source: Iterator = enumerate(self._loader)
        self._index, self._batch = -1, None
        self.has(0)
        self._first = copy.deepcopy(self._batch)
        return Snapshot(self._first).stored_digest()

    def has(self, item: int) -> bool:
        if item > self._index:
            with self._sandbox.active():
                for self._index, self._batch in itertools.islice(self._source, item - self._index):  # noqa: B020
                    pass
        return item <= self._index

    def samples(self, item: int, batch: Any) -> int:
        return _length(batch)

    def reloader(self, item: int) -> Callable[[], tuple]:
        return functools.partial(copy_of, (copy_of(self.load(item, 1)),))

    def load(self, item: int, stride: int) -> Any:
        if stride == 0 or not self.has(item):
            return copy.deepcopy(self._first)
        if item < self._index:
            self.open(*self._opened)
            self.has(item)
        return self._batch

    def close(self) -> None:
        self._source = iter(())


def source_of(loader: Any, repeatable: bool) -> Indexed | Streamed:
    """With ``repeatable``, any member can load a batch again with the same augmentation."""
    if isinstance(loader, Iterator) or not hasattr(loader, "__iter__"):
        raise TypeError(
            "papilio: job.batches() needs a DataLoader, or another object that can be iterated "
            f"once per epoch, but got a {type(loader).__name__}"
        )
    if isinstance(loader, data.DataLoader) and not isinstance(loader.dataset, data.IterableDataset):
        return Indexed(loader, repeatable)
    return Streamed(loader)
