"""Reads only those shards of a stream that this member was dealt."""

import collections
import contextlib
import itertools
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from torch.utils import data

from papilio._job.data import marks, samples, splitting
from papilio._job.data.data import copy_of, length_of, unchanged
from papilio._job.data.shard_rules import ENDLESS, MOST_LANES, Place, Places
from papilio._job.definition.definition_rules import Fields
from papilio._state import rng, tree

_PROBED = 2  # samples, of the first and the last shard
_OPTIONS = ("pin_memory", "timeout", "worker_init_fn", "multiprocessing_context", "prefetch_factor")

Gaps = Sequence[tuple[int, int]]  # the samples of a shard that are skipped, from start to stop


class Read(NamedTuple):
    batch: Any
    samples: int
    place: Place  # after this batch


class _Batches(data.IterableDataset):
    """Batches one shard from a place on. It runs in the loader's worker, if there is one."""

    def __init__(
        self, shard: Any, start: Place, stateful: bool, loader: Any, size: int, seed: int | None
    ) -> None:
        self.gaps: Gaps = ()
        self._seed = seed  # of the collate function, unless it shares the dataset's generators
        self._shard, self._start = shard, start
        self._stateful = stateful and tree.is_stateful(shard)
        self._size, self._collate, self._drops = size, loader.collate_fn, loader.drop_last

    def __iter__(self) -> Iterator[tuple]:
        (done, _, mark), skipped = self._start, 0
        if mark and self._stateful:
            skipped = mark[0]
            self._shard.load_state_dict(marks.values_of(mark[1])["state"])
        end = min((start for start, stop in self.gaps if stop >= ENDLESS), default=ENDLESS)
        if done >= end:
            return
        source: Iterator = enumerate(
            itertools.islice(self._shard, done - skipped, end - skipped), done
        )
        if self.gaps:
            source = (pair for pair in source if not self._is_in_gap(pair[0]))
        for count in itertools.count(1):
            numbered = dict(itertools.islice(source, self._size or 1))
            items = list(numbered.values())
            if not items or (self._drops and len(items) < self._size):
                return
            done, state = max(numbered) + 1, b""
            if self._stateful and count % marks.EVERY == 0:
                state = marks.pack(state=self._shard.state_dict())
            with self._generators_at(done):
                batch = self._collate(items if self._size else items[0])
            yield batch, len(items) if self._size else length_of(batch), done, state

    def _is_in_gap(self, sample: int) -> bool:
        return any(start <= sample < stop for start, stop in self.gaps)

    def _generators_at(self, done: int) -> contextlib.AbstractContextManager:
        """Skipped samples are not collated, so shared generators would depend on the start."""
        if self._seed is None:
            return contextlib.nullcontext()
        return rng.Sandbox(rng.derive(self._seed, done)).active()


class Shards:
    """Opens the shards of a loader's dataset."""

    def __init__(self, loader: data.DataLoader, split: splitting.Split) -> None:
        self.count = split.shards
        self.unit: int = loader.batch_size or 1
        self.least = self.unit if loader.drop_last else min(2, self.unit)  # as BatchNorm needs
        self.drops_last: bool = loader.drop_last
        self.is_batched = bool(loader.batch_size)
        self.workers: int = loader.num_workers
        self.ahead: int = 1 + (loader.prefetch_factor or 0)  # batches that are loaded in advance
        self.has_marks = split.has_exact_state and tree.is_stateful(loader.dataset)
        self.repeatable = False  # a batch does not depend on where the reading has begun
        self._loader, self._split = loader, split

    def open(self, epoch: int, seed: int) -> None:
        self._epoch, self._seed, self._order = epoch, seed, list(range(self.count))
        if self._split.shuffles:
            random.Random(seed).shuffle(self._order)

    def index_of(self, shard: int) -> int:
        """Its number in the dataset, and not in the epoch's order."""
        return self._order[shard]

    def describe(self) -> Fields:
        return {"the checksum of the shards' names": f"{self._split.names:08x}"}

    def probe(self) -> dict[str, list[Fields]]:
        loads = {}
        for shard in (0, self.count - 1):
            size = _PROBED if self._loader.batch_size else 0
            with contextlib.suppress(Exception):  # the collate function needs the loader's size
                reads = [next(self._read(shard, Place(0), size, None)) for _ in range(2)]
                name = f"the start of shard {self._order[shard]}"
                loads[name] = [samples.summarize(one.batch) for one in reads]
        return loads

    def read(
        self, shard: int, start: Place, size: int | None = None, salt: int = 0, gaps: Gaps = ()
    ) -> Iterator[Read]:
        """A ``salt`` gives the collate function of repeatable shards other random numbers."""
        collate_seed = rng.derive(self._seed, shard, salt) if self.repeatable else None
        return self._read(shard, start, size, collate_seed, gaps)

    def _read(
        self, shard: int, start: Place, size: int | None, collate_seed: int | None, gaps: Gaps = ()
    ) -> Iterator[Read]:
        """The generators depend only on the shard, so every member finds the same order in it."""
        loader, seed = self._loader, rng.derive(self._seed, shard)
        sandbox, mark = rng.Sandbox(seed), start.mark
        size = self.unit * self.is_batched if size is None else size
        with sandbox.active():
            dataset = self._split.shard(self._order[shard], self._epoch, seed)
            batches = _Batches(dataset, start, self.has_marks, loader, size, collate_seed)
            batches.gaps = gaps
            source = iter(
                data.DataLoader(
                    batches,
                    batch_size=None,
                    num_workers=min(loader.num_workers, 1),
                    collate_fn=unchanged,
                    **{option: getattr(loader, option) for option in _OPTIONS},
                )
            )
        while True:
            with sandbox.active():
                if (found := next(source, None)) is None:
                    return
            batch, count, done, state = found
            mark = (done, state) if state else mark
            yield Read(batch, count, Place(done, False, mark))


def shards_of(loader: Any, exact: bool = True) -> Shards | None:
    """None unless the loader's dataset is a stream that can be split. With ``exact``, its shards
    together must have the samples of the stream."""
    if not isinstance(loader, data.DataLoader):
        return None
    if not isinstance(loader.dataset, data.IterableDataset):
        return None
    # A subclass may change the batches, which torchdata's does not.
    method: Callable = type(loader).__iter__
    if not method.__module__.startswith(("torch.", "torchdata.")):
        return None
    split = splitting.split(loader.dataset)
    return Shards(loader, split) if split and (split.is_exact or not exact) else None


class _Lane(NamedTuple):
    shard: int
    source: Iterator[Read]
    ahead: Read  # read in advance, so that a shard's end is known with its last batch


class Reader:
    """Takes batches from its open shards in turn, as a loader does from its workers."""

    def __init__(self, shards: Shards, ranks: int) -> None:
        self.shards = shards
        # Enough shards must be left for the ranks that may join.
        self.most_lanes = max(1, min(shards.workers, shards.count // ranks, MOST_LANES))
        self._lanes: collections.deque[_Lane] = collections.deque()
        self._placeholder: Read | None = None
        self.latest = (0, 0)  # the shard of the latest batch, and its samples up to there

    def __len__(self) -> int:
        return len(self._lanes)

    def __contains__(self, shard: int) -> bool:
        return any(lane.shard == shard for lane in self._lanes)

    @property
    def upcoming(self) -> tuple[int, int] | None:
        """The shard of the next batch, and its samples before that batch."""
        if not self._lanes:
            return None
        shard, _, read = self._lanes[0]
        return shard, read.place.done - (read.samples if self.shards.is_batched else 1)

    def add(self, shard: int, start: Place, places: Places, gaps: Gaps = ()) -> None:
        """``places`` collects the progress that the caller has to report."""
        source = self.shards.read(shard, start, gaps=gaps)
        if ahead := next(source, None):
            self._lanes.append(_Lane(shard, source, ahead))
        else:
            places[shard] = start._replace(ended=True)

    def keep(self, wanted: Callable[[int], bool]) -> None:
        self._lanes = collections.deque(lane for lane in self._lanes if wanted(lane.shard))

    def next(self, places: Places) -> tuple[Any, int]:
        """Returns a batch and its samples, which are 0 for a placeholder."""
        if not self._lanes:
            return self.placeholder(), 0
        shard, source, read = self._lanes.popleft()
        if ahead := next(source, None):
            self._lanes.append(_Lane(shard, source, ahead))
        places[shard] = read.place._replace(ended=not ahead)
        self.latest = (shard, read.place.done)
        self._placeholder = self._placeholder or read._replace(batch=copy_of(read.batch))
        return read.batch, read.samples

    def placeholder(self, choice: int = 0) -> Any:
        """Until this reader has had a batch of its own, it takes the one with that number."""
        reads = (
            read for one in range(self.shards.count) for read in self.shards.read(one, Place(0))
        )
        for read in () if self._placeholder else itertools.islice(reads, choice + 1):
            self._placeholder = read
        if self._placeholder is None:
            raise ValueError("papilio: the loader of job.batches() has no batch")
        return copy_of(self._placeholder.batch)

    def close(self) -> None:
        self._lanes.clear()
