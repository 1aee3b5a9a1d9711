"""Deals the samples of an ordinary DataLoader to the current members.

All ranks derive the same order for an epoch. In each round, the members take the next batches in
rank order, so the job's position in the data is one number, whatever the number of members.
"""

import copy
import functools
import itertools
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch.utils import data
from torch.utils._pytree import tree_map

from papilio._errors import Diverged
from papilio._group import roles
from papilio._membership.membership import Membership
from papilio._state import rng
from papilio._state.parts import Position
from papilio._state.snapshot import Snapshot

_FINGERPRINTED = 64  # indices
_DRAWN_AT_ONCE = 4096  # indices


class Task(NamedTuple):
    """A member's work in one iteration, which any other member can repeat."""

    samples: int
    seed: int  # of the global generators
    arguments: Callable[[], tuple]  # of the audit function, after the model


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


def _copy_of(batch: Any) -> Any:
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


class _Indexed:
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


class _Streamed:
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
        return functools.partial(_copy_of, (_copy_of(self.load(item, 1)),))

    def load(self, item: int, stride: int) -> Any:
        if stride == 0 or not self.has(item):
            return copy.deepcopy(self._first)
        if item < self._index:
            self.open(*self._opened)
            self.has(item)
        return self._batch

    def close(self) -> None:
        self._source = iter(())


class Dealer:
    def __init__(
        self, loader: Any, membership: Membership, position: Position, lists_tasks: bool = False
    ) -> None:
        if isinstance(loader, Iterator) or not hasattr(loader, "__iter__"):
            raise TypeError(
                "papilio: job.batches() needs a DataLoader, or another object that can be iterated "
                f"once per epoch, but got a {type(loader).__name__}"
            )
        indexed = isinstance(loader, data.DataLoader) and not isinstance(
            loader.dataset, data.IterableDataset
        )
        self.loader = loader
        self._source = _Indexed(loader, lists_tasks) if indexed else _Streamed(loader)
        self.tasks: dict[int, Task] = {}  # of the latest round, by rank
        self._lists_tasks = lists_tasks
        self._membership = membership
        self._position = position
        self._opened: tuple = ()
        self._order = 0

    def close(self) -> None:
        self._opened = ()
        self._source.close()

    def _open(self) -> None:
        wanted = (self._position.epoch, self._position.seed)
        if wanted != self._opened:
            self._opened = wanted
            self._order = self._source.open(wanted[0], zlib.crc32(repr(wanted).encode()))
            if not self._source.has(0):
                raise ValueError("papilio: the loader of job.batches() has no batch")

    def _agree_on_order(self) -> None:
        position, gather = self._position, self._membership.gather
        trusted = functools.partial(roles.trusted, self._membership.backend)
        if first := position.seed is None:
            own = getattr(getattr(self.loader, "sampler", None), "generator", None)
            generator = own if isinstance(own, torch.Generator) else torch.default_generator
            seeds = trusted(gather([generator.initial_seed() % 2**52]))
            position.seed = int(next(iter(seeds.values()))[0])
        self._open()
        mine: list[float] = [self._order, self._source.unit]
        table = trusted(gather(mine))
        returned = self._membership.returned
        seniors = {rank: row for rank, row in table.items() if rank not in returned} or table
        if others := [rank for rank, row in seniors.items() if row != mine]:
            self._refuse(f"rank {others[0]}")
        position.order = self._order
        if first and isinstance(self._source, _Indexed):
            self._compare_samples(self._source)

    def _compare_samples(self, source: _Indexed) -> None:
        """Only warns, because an augmentation may have a generator of its own."""
        table = self._membership.gather([source.digest_of_first_batch()])
        if len({digest for (digest,) in table.values()}) > 1:
            self._membership.say(
                "the same indices give different samples on different ranks. If each rank holds "
                "only its part of the dataset, most of the data is NOT trained on: job.batches() "
                "needs the whole dataset on every rank"
            )

    def _refuse(self, whom: str) -> None:
        raise Diverged(
            f"papilio: in epoch {self._position.epoch}, the loader of rank {self._membership.rank} "
            f"has other data, another order or another batch size than {whom}. job.batches() "
            "splits the data: give all ranks the same loader over the whole dataset, and let its "
            "order depend only on set_epoch() and the global random number generators"
        )

    def exhausted(self) -> bool:
        if self._position.order is None:
            return False
        self._open()
        return not self._source.has(self._position.cursor)

    def next(self, excluded: Any, accumulate: int) -> tuple[Any, bool] | None:
        """Returns a batch and whether it counts, or None at the end of the epoch."""
        membership, position, source = self._membership, self._position, self._source
        if membership.joined and position.order is None:
            self._agree_on_order()
        self._open()
        self.tasks = {}
        if not membership.joined:
            return source.load(0, 0), False
        if position.order != self._order:
            self._refuse("the job had when this epoch began")
        if position.rounds % accumulate == 0 and not source.has(position.cursor):
            return None
        takers = [rank for rank in membership.members if rank not in excluded] or membership.members
        if miners := roles.miners(membership.backend):
            # Clipping needs a validator's gradient, also in the last round of an epoch.
            takers = sorted(takers, key=lambda rank: rank in miners)
        first, stride = position.cursor, len(takers) * source.unit
        position.cursor += stride
        position.rounds += 1
        items = {rank: first + place * source.unit for place, rank in enumerate(takers)}
        # An excluded rank needs changing data to show that it has recovered.
        own = items.get(membership.rank, first)
        batch = (
            self._list_tasks(items, own, stride) if self._lists_tasks else source.load(own, stride)
        )
        return batch, membership.rank in items and source.has(own)

    def _list_tasks(self, items: dict[int, int], own: int, stride: int) -> Any:
        """Returns this rank's batch. A stream can only be read in order."""
        source, streamed = self._source, isinstance(self._source, _Streamed)
        batch = None if streamed else source.load(own, stride)
        for rank, item in items.items():
            if streamed and item == own:
                batch = _copy_of(source.load(item, stride))
            if source.has(item):
                samples = source.samples(item, source.load(item, stride) if streamed else batch)
                seed = rng.derive(*self._opened, item)
                self.tasks[rank] = Task(samples, seed, source.reloader(item))
        return batch
