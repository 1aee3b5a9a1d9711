"""Reads the batches of a DataLoader over a map-style dataset by their position in an epoch."""

import copy
import functools
import itertools
import random
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch.utils import data
from torch.utils._pytree import tree_map

from papilio._job.data import samples
from papilio._job.data.samplers import for_all_ranks, length_or_none, set_epoch
from papilio._job.definition.definition_rules import Fields
from papilio._state import rng
from papilio._state.snapshot import Snapshot

_FINGERPRINTED = 64  # indices
_DRAWN_AT_ONCE = 4096  # indices
_END = object()
_NAMED = 1000  # characters of the indices in a message
_PROBED = 16  # pairs of samples; a collate function may need an even number


def variant_of(loader: data.DataLoader, **attributes: Any) -> data.DataLoader:
    """A copy keeps the subclass and all options; DataLoader forbids setting these directly."""
    variant = copy.copy(loader)
    vars(variant).update(attributes, _iterator=None, in_order=True, generator=torch.Generator())
    return variant


def _slices_its_sampler(batch_sampler: Any) -> bool:
    kind = type(batch_sampler)
    of_torchdata = kind.__name__ == "BatchSampler" and kind.__module__.startswith("torchdata.")
    return kind is data.BatchSampler or of_torchdata


def length_of(batch: Any) -> int:
    """The first dimension of the first tensor, or 1."""
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    if isinstance(batch, list | tuple):
        return next((size for size in map(length_of, batch) if size != 1), 1)
    return len(batch) if getattr(batch, "ndim", 0) else 1


def copy_of(batch: Any) -> Any:
    """deepcopy() alone would copy the whole dataset of which a tensor is a view."""
    return tree_map(lambda one: one.clone() if torch.is_tensor(one) else copy.deepcopy(one), batch)


def unchanged(batch: Any) -> Any:
    return batch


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

    def __init__(self, length: int | None) -> None:
        self.drawn = 0  # since the indices were replaced
        self._length = length  # a wrapper may ask the loader for it
        self._indices: Iterator = iter(())

    def replace(self, indices: Iterator) -> None:
        self._indices = indices
        self.drawn = 0

    def __iter__(self) -> Iterator:
        for indices in self._indices:
            self.drawn += 1
            yield indices

    def __len__(self) -> int:
        if self._length is None:
            raise TypeError("the sampler has no length")
        return self._length


class Indexed:
    """A map-style dataset. Each rank loads only its own batches."""

    def __init__(
        self,
        loader: data.DataLoader,
        repeatable: bool,
        wrap: Callable[[data.DataLoader], Iterable] = unchanged,
        interleaves: bool = True,
    ) -> None:
        """``wrap`` puts the script's wrapper around a variant of the loader."""
        self._wrap = wrap
        self._interleaves = interleaves
        self.repeatable = repeatable  # a batch's augmentation depends only on its first item
        self._batches = loader.batch_sampler
        self.by_sample = _slices_its_sampler(self._batches)
        self.unit: int = self._batches.batch_size if self.by_sample else 1
        self.least = self.unit if self.by_sample and self._batches.drop_last else 1  # items
        self._role = role = "sampler" if self._batches is None else "batch_sampler"
        self._sampler = self._batches.sampler if self.by_sample else getattr(loader, role)
        self._feed = _Feed(length_or_none(loader))
        self._loader = variant_of(loader, **{role: self._feed})
        self._most_batches = None if wrap is unchanged else length_or_none(loader)
        self._iterator: Iterator = iter(())
        self._loaded = 0  # batches since the feed's indices were replaced
        self.ahead = loader.num_workers * (loader.prefetch_factor or 0)  # prefetched batches
        self.may_prefetch: Callable[[int], bool] = lambda item: True

    @functools.cached_property
    def length(self) -> int | None:
        """The items of an epoch, on all ranks together."""
        return length_or_none(for_all_ranks(self._sampler, None, self.unit, self._interleaves))

    def open(self, epoch: int, seed: int) -> int:
        """Begins an epoch, and returns the fingerprint of its order."""
        set_epoch(epoch, self._loader.dataset)
        self._seed, self._sandbox = seed, rng.Sandbox(seed)
        with self._sandbox.active():
            self._source = iter(for_all_ranks(self._sampler, epoch, self.unit, self._interleaves))
        self._order: list = []
        self._expected: tuple = ()
        self.skipped: set[int] = set()  # items whose batches are replaced with a placeholder
        self._harmless: int | None = None  # the first whole batch that this rank has loaded
        self.has(0)
        size = len(self._loader.dataset) if hasattr(self._loader.dataset, "__len__") else None
        dataset = self._loader.dataset
        split = list(dataset.indices[:_FINGERPRINTED]) if isinstance(dataset, data.Subset) else None
        return Snapshot([size, self._order[:_FINGERPRINTED], split]).stored_digest()

    def describe(self) -> Fields:
        dataset = self._loader.dataset
        return {"the number of samples": len(dataset) if hasattr(dataset, "__len__") else None}

    def probe(self, thorough: bool) -> dict[str, list[Fields]]:
        """Loads some samples twice each, in batches whose size is the same on all machines."""
        dataset, width = self._loader.dataset, 2 if self.by_sample else 1
        self.has(count := width * (_PROBED if thorough else 1))
        keys = self._order[:count]
        size = len(dataset) if hasattr(dataset, "__len__") else 0
        if thorough and all(isinstance(key, int) and 0 <= key < size for key in keys):
            keys = random.Random(0).sample(range(size), min(size, count))
        chosen = [keys[at : at + 2] for at in range(0, len(keys), 2)] if self.by_sample else keys
        try:
            loads = self._summarize(chosen * 2)
        except Exception:  # the collate function may insist on the loader's batch size
            loads = self._summarize(chosen * 2, collate_fn=unchanged)
        names = (f"the samples {one!s:.60}" for one in chosen)
        return {name: loads[index :: len(chosen)] for index, name in enumerate(names)}

    def _summarize(self, chosen: list, **attributes: Any) -> list[Fields]:
        requests, outside = (self._seeded(0, one) for one in chosen), rng.global_state()
        try:
            return list(map(samples.summarize, self._loader_of(requests, **attributes)))
        finally:
            rng.restore_global(outside)

    def has(self, item: int, least: int = 0) -> bool:
        """Whether a batch begins there. It draws lazily, because a sampler may be endless."""
        if (missing := item + max(self.unit, least) - len(self._order)) > 0:
            with self._sandbox.active():
                self._order += itertools.islice(self._source, max(missing, _DRAWN_AT_ONCE))
        return item + (least or self.least) <= len(self._order)

    def samples(self, item: int, batch: Any) -> int:
        return length_of(batch) if self._batches is None else len(self._indices(item))

    def name_of(self, items: list[int]) -> str:
        keys = ", ".join(str(self._order[item]) for item in items)
        return f"the samples {textwrap.shorten(keys, _NAMED)} of the dataset"

    def skip(self, items: set[int]) -> None:
        self.skipped |= items
        self._expected = ()

    def gives(self, item: int) -> bool:
        """Whether ``load()`` returns that batch, and not a placeholder."""
        return self.has(item) and self.skipped.isdisjoint(range(item, item + self.unit))

    def _indices(self, item: int) -> Any:
        item = item if self.gives(item) else self._harmless or 0
        return self._order[item : item + self.unit] if self.by_sample else self._order[item]

    def _request(self, item: int) -> Any:
        if not self.repeatable:
            return self._indices(item)
        return self._seeded(rng.derive(self._seed, item), self._indices(item))

    def _seeded(self, seed: int, indices: Any) -> Any:
        return (_SeedsWorker if self._loader.num_workers else _after_seeding)(seed, indices)

    def reloader(self, item: int) -> Callable[[], tuple]:
        return functools.partial(self._reload, rng.derive(self._seed, item), self._indices(item))

    def _reload(self, seed: int, indices: Any) -> tuple:
        return tuple(self._wrap(self._loader_of([self._seeded(seed, indices)])))

    def _loader_of(self, requests: Iterable, **attributes: Any) -> data.DataLoader:
        workers = min(self._loader.num_workers, 1)  # a dataset may work only in a worker
        attributes |= {self._role: requests, "persistent_workers": False}
        return variant_of(self._loader, num_workers=workers, **attributes)

    def load(self, item: int, strides: tuple[int, ...]) -> Any:
        """The batch that begins at ``item``, or a placeholder if there is none.

        The loader's workers prefetch the batches that follow at these distances, in turn.
        """
        if self._harmless is None and self.gives(item) and self.has(item, self.unit):
            self._harmless = item
        is_expected = (item, strides) == self._expected
        batch = next(self._iterator, _END) if is_expected else _END
        if batch is _END:  # a wrapper may also stop after len(loader) batches
            items = itertools.takewhile(
                lambda later: later == item or not self.ahead or self.may_prefetch(later),
                itertools.accumulate(itertools.cycle(strides), initial=item),
            )
            # The feed must end, because a wrapper may read all of it.
            self._feed.replace(map(self._request, itertools.islice(items, self._most_batches)))
            self._loader.generator.manual_seed(self._seed + item)
            self._iterator = iter(self._wrap(self._loader))
            self._loaded = 0
            batch = next(self._iterator, _END)
        self._expected = (item + strides[0], (*strides[1:], strides[0]))
        self._loaded += 1
        if batch is _END or self._feed.drawn < self._loaded:
            raise ValueError(
                "papilio: the object in job.batches() does not read its batches from its "
                "DataLoader in each epoch, so the job cannot choose them; pass the DataLoader "
                "itself, and prepare each batch in the loop"
            )
        return batch

    def load_items(self, items: list[int]) -> Any:
        """A batch of samples that do not follow each other, or that do not fill one."""
        if self.repeatable:
            return next(self.load_lists([items]))
        return next(iter(self._wrap(self._loader_of([[self._order[item] for item in items]]))))

    @property
    def drawn(self) -> int:
        """The items whose samples are known."""
        return len(self._order)

    def load_lists(self, lists: list[list[int]], salt: int = 0) -> Iterator:
        """Loads a repeatable batch for each list of items. A ``salt`` changes its augmentation."""

        def request(items: list[int]) -> Any:
            keys = [self._order[item] for item in items]
            seed = rng.derive(self._seed + salt, items[0])
            return self._seeded(seed, keys if self.by_sample else keys[0])

        return iter(self._wrap(self._loader_of(map(request, lists))))

    def placeholder(self, choice: int = 0) -> Any:
        """Until this rank has had a batch of its own, it takes the one with that number."""
        if self._harmless is None and self.has(choice * self.unit, self.unit):
            self._harmless = choice * self.unit
        return self.load(self._harmless or 0, (0,))

    def close(self) -> None:
        self._iterator, self._expected = iter(()), ()
