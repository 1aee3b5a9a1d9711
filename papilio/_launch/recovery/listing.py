"""What the names, sizes and times of a checkpoint's files tell. The rules are pure."""

import collections
import enum
import functools
import itertools
import re
import statistics
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

# The Trainer and Accelerate resume without these.
_OPTIONAL = re.compile(r"(^|/)(rng_state(_\d+)?\.pth|random_states_\d+\.pkl)$")
# torch.distributed.checkpoint writes this last; the Trainer and Accelerate use no other thread.
_SEAL = re.compile(r"(^|/)(\.metadata|trainer_state\.json|random_states_\d+\.pkl)$")
_TEXT = re.compile(r"\.(json|txt|ya?ml|toml|md|png|html)$")
_SHARD = re.compile(r"(\d+)-of-(\d+)")
_COPY_RATE = 20e6  # bytes per second, which a copying tool exceeds
_COPY_GAP = 1.0  # seconds that it may need for each checkpoint in addition


class Content(enum.IntEnum):
    WHOLE = 0
    UNKNOWN = 1  # its format does not tell
    TRUNCATED = 2


class File(NamedTuple):
    size: int
    modified: int  # nanoseconds
    content: Content


# The files of a checkpoint by their relative names. A single file has the name "".
Files = Mapping[str, File]


def kind_of(name: str) -> str:
    return re.sub(r"\d+", "#", name)


def numbers_of(name: str) -> list[int]:
    """Fractions are metrics, and say nothing of the order."""
    return [int(number) for number in re.findall(r"\d+(?:\.\d+)?", name) if "." not in number]


def shape_of(names: Iterable[str]) -> collections.Counter[str]:
    """How many files of each kind a resume may need."""
    return collections.Counter(kind_of(name) for name in names if not _OPTIONAL.search(name))


def has_data(names: Iterable[str]) -> bool:
    """Whether any of them may hold tensors."""
    return not all(map(_TEXT.search, names))


def is_of_rank(name: str) -> bool:
    return "rank" in name or name.endswith(".distcp") or _OPTIONAL.search(name) is not None


def is_sealed(files: Files) -> bool:
    """Whether its format shows that no further file will come."""
    return "" in files or any(map(_SEAL.search, files))


def is_damaged(files: Files) -> bool:
    if not files or any(file.content is Content.TRUNCATED for file in files.values()):
        return True
    shards = collections.Counter(_SHARD.sub(r"\2", name) for name in files if _SHARD.search(name))
    totals = {_SHARD.sub(r"\2", name): found for name in files if (found := _SHARD.search(name))}
    return any(shards[kind] < int(found[2]) for kind, found in totals.items())


def _series(names: Iterable[str]) -> Iterator[set[int]]:
    """The numbers of each group of names that differ in only one number."""
    series = collections.defaultdict(set)
    for name in names:
        for number in () if _OPTIONAL.search(name) else re.finditer(r"\d+", name):
            series[name[: number.start()], name[number.end() :]].add(int(number[0]))
    return iter(series.values())


@functools.lru_cache(maxsize=4)
def has_file_of_each_rank(path: str, names: frozenset[str], size: int) -> bool:
    """The other ranks' files may also lie beside a match that is named after one rank."""
    is_named_after_rank = re.search(r"rank[-_=]?\d+[^/]*$", path) is not None
    return size > 1 and (is_named_after_rank or set(range(size)) in _series(names))


def has_files_of_survivors(files: Files, size: int, lost: Collection[int]) -> bool:
    return bool(lost) and set(range(size)).difference(lost) in _series(files)


def time_of(files: Files) -> int:
    """A file that was added later does not change it."""
    return statistics.median_low([file.modified for file in files.values()] or [0])


def by_age(found: Mapping[str, Files]) -> list[str]:
    """The oldest comes first. Numbers order the names of one kind, and times order the kinds."""
    newest: dict[str, int] = {}
    for path, files in found.items():
        newest[kind_of(path)] = max(newest.get(kind_of(path), 0), time_of(files))
    return sorted(
        found,
        key=lambda path: (newest[kind_of(path)], numbers_of(path), time_of(found[path]), path),
    )


def contradiction(found: Mapping[str, Files]) -> tuple[str, str] | None:
    """Returns the newest checkpoints by number and by time, if they differ and have not simply
    been copied one after the other."""
    paths = [path for path in by_age(found) if found[path]]
    paths = [path for path in paths if kind_of(path) == kind_of(paths[-1])]
    by_time = sorted(paths, key=lambda path: time_of(found[path]))
    if not paths or by_time[-1] == paths[-1]:
        return None
    for earlier, later in itertools.pairwise(by_time[by_time.index(paths[-1]) :]):
        size = sum(file.size for path in (earlier, later) for file in found[path].values())
        if (time_of(found[later]) - time_of(found[earlier])) / 1e9 > _COPY_GAP + size / _COPY_RATE:
            return paths[-1], by_time[-1]
    return None
