"""Reads a stream that cannot be split. Each rank reads all of its batches, and keeps its own."""

import collections
import contextlib
import copy
import functools
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils import data

from papilio._job.data import marks, samples, wrappers
from papilio._job.data.data import Indexed, copy_of, length_of, variant_of
from papilio._job.data.samplers import length_or_none, set_epoch
from papilio._job.data.stash import Stash
from papilio._job.definition.definition_rules import Fields, agree
from papilio._state import rng, tree
from papilio._state.records import Mark
from papilio._state.snapshot import Snapshot

_END = object()
_MARKS = 256  # that are kept until the job has passed them


def _nothing(item: int) -> bool:
    return False


class Streamed:
    unit = least = 1

    def __init__(self, loader: Any) -> None:
        # Persistent workers would carry random states that a restarted rank does not have.
        is_loader = isinstance(loader, data.DataLoader)
        self._loader = variant_of(loader, persistent_workers=False) if is_loader else loader
        # A worker has its own copy of the dataset. In this process, it may keep its position.
        dataset = (None if loader.num_workers else loader.dataset) if is_loader else loader
        self._dataset = dataset if tree.is_stateful(dataset) else None
        # The object whose state is the position in the stream.
        self._holder = self._loader if tree.is_stateful(loader) else self._dataset
        self._beginning: Any = None  # the dataset's state, until an epoch has been read to its end
        self._marks: collections.deque[Mark] = collections.deque(maxlen=_MARKS)
        self._stash = Stash()
        self._wanted: Callable[[int], bool] = _nothing
        self._seconds, self._read = 0.0, 0

    @property
    def length(self) -> int | None:
        return length_or_none(self._loader)

    @property
    def can_seek(self) -> bool:
        return self._holder is not None

    def open(self, epoch: int, seed: int) -> int:
        self._opened = (epoch, seed)
        self.retain(_nothing)
        self._marks.clear()
        self._restart()
        self.has(0)
        self._first = copy.deepcopy(self._batch)
        self._harmless: Any = _END  # the first batch that this rank has loaded
        return Snapshot(self._first).stored_digest()

    def _restart(self, state: Any = None) -> None:
        epoch, seed = self._opened
        set_epoch(epoch, getattr(self._loader, "dataset", self._loader))
        self._sandbox = rng.Sandbox(seed)
        if isinstance(self._loader, data.DataLoader):
            self._loader.generator.manual_seed(seed)
        with self._sandbox.active():
            if self._dataset is not None and self._beginning is None:
                with contextlib.suppress(Exception):  # some have a state only while they iterate
                    self._beginning = copy.deepcopy(self._dataset.state_dict())
            elif self._dataset is not None:  # it would continue where it was abandoned
                self._dataset.load_state_dict(copy.deepcopy(self._beginning))
            if state is not None and self._holder is not None:
                self._holder.load_state_dict(state)
            self._source: Iterator = iter(self._loader)
        self._index = -1
        self._batch: Any = None

    def describe(self) -> Fields:
        """Workers that split a stream among themselves determine its order."""
        first = samples.compare_loads({"the start of the stream": [samples.summarize(self._first)]})
        workers = max(1, getattr(self._loader, "num_workers", 1))
        size = getattr(self._loader, "batch_size", None)
        return {"the stream's batch size": size, **first[0], "the stream's num_workers": workers}

    def has(self, item: int, least: int = 0) -> bool:
        if item > self._index:
            began = time.monotonic()
            with self._sandbox.active():
                while item > self._index and self._advance():
                    self._read += 1
            self._seconds += time.monotonic() - began if self._index > 0 else 0
        return item <= self._index

    def _advance(self) -> bool:
        index, state = self._index + 1, None
        if self._holder is not None and index and index % marks.EVERY == 0:
            state = self._state()
        if (batch := next(self._source, _END)) is _END:
            self._beginning = None
            return False
        self._index, self._batch = index, batch
        if self._wanted(index) and index not in self._stash:
            self._stash.put(index, batch)
        if state and (mark := marks.pack(**state, batch=samples.summarize(batch))):
            self._marks.append((index, mark))
        return True

    def _state(self) -> dict[str, Any] | None:
        try:
            state = copy.deepcopy(self._holder.state_dict() if self._holder else None)
        except (AttributeError, NotImplementedError, TypeError):  # it has no usable state_dict()
            self._holder = None
            return None
        return {"state": state, "random": rng.global_state(device=False)}

    def newest_mark(self, item: int) -> Mark | None:
        """The last one from which that item can be reached."""
        while len(self._marks) > 1 and self._marks[1][0] <= item:
            self._marks.popleft()
        return self._marks[0] if self._marks and self._marks[0][0] <= item else None

    def seek(self, mark: Mark) -> None:
        """Continues at a mark that is ahead. It stays at the start unless that gives the right
        batch, which fails if the state omits a shuffle buffer."""
        if self._holder is None or mark[0] <= self._index + marks.EVERY:
            return
        with contextlib.suppress(Exception):
            values = marks.values_of(mark[1])
            self._restart(values["state"])
            with self._sandbox.active():
                rng.restore_global(values["random"])
                batch = next(self._source)
            found = samples.summarize(batch)
            if all(agree(one, found.get(path)) for path, one in values["batch"].items()):
                self._index, self._batch = mark[0], batch
                return
        self._holder = None
        self._restart()

    def seconds_to(self, item: int) -> float:
        """An estimate of the time that reading up to that item takes."""
        self.has(min(item, marks.EVERY))
        return max(0, item - self._index - 1) * self._seconds / max(self._read, 1)

    def retain(self, wanted: Callable[[int], bool]) -> None:
        """Keeps these batches from now on, so that they can be loaded in any order."""
        self._wanted = wanted
        self._stash.keep(wanted)
        if wanted is not _nothing and wanted(self._index) and self._index not in self._stash:
            self._stash.put(self._index, self._batch)

    def samples(self, item: int, batch: Any) -> int:
        return length_of(batch)

    def reloader(self, item: int) -> Callable[[], tuple]:
        return functools.partial(copy_of, (copy_of(self.load(item, (1,))),))

    def name_of(self, items: list[int]) -> str:
        return f"the batches {', '.join(map(str, items))} of the stream"

    def gives(self, item: int) -> bool:
        return self.has(item)

    def load(self, item: int, strides: tuple[int, ...]) -> Any:
        if not self.has(item):
            return self.placeholder()
        batch = self._load(item)
        if self._harmless is _END and length_of(batch) >= min(2, length_of(self._first)):
            self._harmless = copy_of(batch)  # BatchNorm refuses a single sample
        return batch

    def _load(self, item: int) -> Any:
        if item in self._stash:
            return self._stash.get(item)
        if item < self._index:
            self._restart()
            self.has(item)
        return self._batch

    def placeholder(self, choice: int = 0) -> Any:
        """Until this rank has had a batch of its own, it takes the one with that number."""
        if self._harmless is _END and choice > self._index:
            self.load(choice, (1,))
        return copy.deepcopy(self._first if self._harmless is _END else self._harmless)

    def drain(self) -> None:
        """Others may have taken the last batches, but this dataset must end its epoch too."""
        if self._dataset is not None:
            self.retain(_nothing)
            self.has(sys.maxsize)

    def close(self) -> None:
        self._source = iter(())
        self.retain(_nothing)


def source_of(loader: Any, repeatable: bool, unwraps: bool = False) -> Indexed | Streamed:
    """With ``repeatable``, any member can load a batch again with the same augmentation. That does
    not hold for the random numbers of a wrapper, which is then read as a stream."""
    if isinstance(loader, Iterator) or not hasattr(loader, "__iter__"):
        raise TypeError(
            "papilio: job.batches() needs a DataLoader, or another object that can be iterated "
            f"once per epoch, but got a {type(loader).__name__}"
        )
    wrapped = wrappers.within_prepared(loader)
    if wrapped is None and wrappers.is_indexed(loader):
        return Indexed(loader, repeatable)
    if wrapped is None and unwraps and not repeatable:
        wrapped = wrappers.within_wrapper(loader)
    return (
        Streamed(loader) if wrapped is None else Indexed(wrapped.loader, repeatable, wrapped.wrap)
    )


def former_source_of(loader: Any, repeatable: bool) -> Indexed | Streamed:
    """How the loader was read in the epochs of checkpoints before format 6."""
    if wrappers.is_indexed(loader):
        return Indexed(loader, repeatable, interleaves=False)
    return Streamed(loader)
