"""Splits the streamed datasets of common libraries into their shards, without importing them."""

import copy
import functools
import os
import zlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from papilio._job.data.samplers import set_epoch

# Hugging Face applies these to each shard separately, which would select other samples.
_OF_WHOLE_STREAM = ("Skip", "Take", "Step", "Repeat", "Horizontally")
_READS_EACH_ONCE = "all_exhausted_without_replacement"  # a strategy of interleave_datasets()
_SPLITTERS = ("single_node_only", "split_by_node", "split_by_worker", "check_empty")


class Split(NamedTuple):
    shards: int
    shard: Callable[[int, int, int], Any]  # takes the index, the epoch and a seed
    shuffles: bool  # the order of the shards should change with each epoch
    has_exact_state: bool  # state_dict() continues a shard without losing samples
    names: int = 0  # a checksum of the shards' names
    is_exact: bool = True  # the shards together have the samples of the dataset


def of_library(thing: Any, module: str, name: str) -> bool:
    kinds = type(thing).__mro__
    return any(one.__name__ == name and one.__module__.startswith(module) for one in kinds)


def _stages(iterable: Any) -> Iterator[Any]:
    """The steps of a dataset of Hugging Face."""
    yield iterable
    for inner in getattr(iterable, "ex_iterables", [getattr(iterable, "ex_iterable", None)]):
        if inner is not None:
            yield from _stages(inner)


def _depends_on_shards(stage: Any) -> bool:
    """Each shard would stop at its own shortest source, drop its own last batch, or count its
    indices from 0."""
    strategy = getattr(stage, "stopping_strategy", _READS_EACH_ONCE)
    options = (getattr(stage, name, False) for name in ("drop_last_batch", "with_indices"))
    return strategy != _READS_EACH_ONCE or any(options)


def _by_method(dataset: Any, index: int, epoch: int, seed: int) -> Any:
    shard = dataset.shard(dataset.num_shards, index)
    set_epoch(epoch, shard)
    return shard


def _split_by_method(dataset: Any) -> Split | None:
    stages = list(_stages(getattr(dataset, "_ex_iterable", None)))
    names = [type(stage).__name__ for stage in stages]
    if any(name.startswith(_OF_WHOLE_STREAM) for name in names):
        return None
    if getattr(dataset, "_distributed", None):
        return None
    shuffles = any("Shuffle" in name for name in names)  # its state omits the shuffle buffer
    shard = functools.partial(_by_method, dataset)
    is_exact = not any(map(_depends_on_shards, stages))
    return Split(dataset.num_shards, shard, shuffles, not shuffles, is_exact=is_exact)


def _is_shuffle(stage: Any) -> bool:
    function = getattr(stage, "f", None)
    return getattr(function, "__name__", "") == "_shuffle" or type(stage).__name__ == "detshuffle"


def _seeded(stage: Any, seed: int) -> Any:
    """Another member must find the same order when it continues the shard."""
    stage = copy.copy(stage)
    if hasattr(stage, "kw"):
        stage.args, stage.kw = stage.args[:2], stage.kw | {"rng": None, "seed": seed}
    else:
        stage.seed, stage.epoch = seed, -1
    return stage


def _of_pipeline(dataset: Any, index: int, epoch: int, seed: int) -> Any:
    shard, (urls, *stages) = copy.copy(dataset), dataset.pipeline
    urls = copy.copy(urls)
    urls.urls = [urls.urls[index]]
    stages = [one for one in stages if getattr(one, "__name__", "") not in _SPLITTERS]
    shard.pipeline = [urls, *(_seeded(one, seed) if _is_shuffle(one) else one for one in stages)]
    return shard


def _split_pipeline(dataset: Any) -> Split | None:
    urls, *stages = dataset.pipeline
    slices = any(getattr(one, "f", None).__class__ is type for one in stages)  # itertools.islice
    if not of_library(urls, "webdataset", "SimpleShardList") or dataset.repetitions != 1 or slices:
        return None
    shuffles = urls.seed is not None or any(map(_is_shuffle, stages))
    names = zlib.crc32(ascii([os.path.basename(url) for url in urls.urls]).encode())
    return Split(len(urls.urls), functools.partial(_of_pipeline, dataset), shuffles, False, names)


def inner_loader(loader: Any) -> Any:
    """The DataLoader within a WebLoader that adds nothing to it."""
    plain = of_library(loader, "webdataset", "WebLoader") and len(loader.pipeline) == 1
    return loader.pipeline[0] if plain and loader.repetitions == 1 else loader


def split(dataset: Any) -> Split | None:
    """None if the dataset has no shards that can be read separately."""
    if of_library(dataset, "webdataset", "DataPipeline"):
        return _split_pipeline(dataset)
    count = getattr(dataset, "num_shards", None)
    if isinstance(count, int) and callable(getattr(dataset, "shard", None)):
        return _split_by_method(dataset)
    return None
