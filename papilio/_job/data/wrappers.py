"""Finds the DataLoader within an object that prepares its batches, such as a prefetcher.

The job chooses the indices of the inner loader, and iterates over a copy of the wrapper.
"""

import copy
import functools
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from torch.utils import data

from papilio._job.data.data import variant_of
from papilio._job.data.samplers import length_or_none
from papilio._job.data.splitting import of_library

_DEPTH = 3  # of wrappers around wrappers


class Wrapped(NamedTuple):
    loader: data.DataLoader  # over a map-style dataset
    wrap: Callable[[data.DataLoader], Iterable]


def is_indexed(loader: Any) -> bool:
    if not isinstance(loader, data.DataLoader):
        return False
    return not isinstance(loader.dataset, data.IterableDataset)


def _on_device(prepared: Any, loader: data.DataLoader) -> Iterator:
    is_dispatched = of_library(prepared, "accelerate", "DataLoaderDispatcher")
    device = prepared.state.device if is_dispatched else prepared.device
    send = sys.modules["accelerate.utils.operations"].send_to_device
    for batch in loader:
        yield batch if device is None else send(batch, device, prepared._non_blocking)


def _undivided(shard: Any) -> Any:
    """The batch sampler of which Accelerate gives each process a share."""
    whole = shard.batch_sampler
    if shard.split_batches:
        whole = copy.copy(whole)
        whole.batch_size //= shard.num_processes
    return whole


def within_prepared(loader: Any) -> Wrapped | None:
    """Accelerate's loader calls collectives and divides the batches itself, so it is left out."""
    if not of_library(loader, "accelerate", "DataLoaderAdapter") or not is_indexed(loader):
        return None
    plain = loader.base_dataloader
    for role in ("batch_sampler", "sampler"):
        if of_library(shard := getattr(plain, role), "accelerate", "BatchSamplerShard"):
            plain = variant_of(plain, **{role: _undivided(shard)})
    return Wrapped(plain, functools.partial(_on_device, loader))


def _around(wrapper: Any, name: str, wrap: Callable, loader: data.DataLoader) -> Iterable:
    wrapper = copy.copy(wrapper)
    vars(wrapper)[name] = wrap(loader)
    return wrapper


def within_wrapper(wrapper: Any, depth: int = _DEPTH) -> Wrapped | None:
    """None unless the object holds one loader and has that loader's length."""
    if isinstance(wrapper, data.DataLoader):
        plain = Wrapped(wrapper, lambda loader: loader) if is_indexed(wrapper) else None
        return within_prepared(wrapper) or plain
    is_iterable = hasattr(wrapper, "__dict__") and hasattr(type(wrapper), "__iter__")
    if not (depth and is_iterable) or (length := length_or_none(wrapper)) is None:
        return None
    found = {name: within_wrapper(value, depth - 1) for name, value in vars(wrapper).items()}
    loaders = {name: inner for name, inner in found.items() if inner is not None}
    if len(loaders) != 1:
        return None
    ((name, inner),) = loaders.items()
    if length != length_or_none(vars(wrapper)[name]):
        return None
    return Wrapped(inner.loader, functools.partial(_around, wrapper, name, inner.wrap))
