"""The differences between the Python interfaces of the supported versions of torch."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch.distributed as dist

# Takes a store, a rank, a size, a timeout and the name of the group.
BackendCreator = Callable[[dist.Store, int, int, timedelta, str], Any]

all_gather_single = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
reduce_scatter_single = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor


def reconfigures(dist_options: Any) -> bool:
    """Whether a new group waits for ``reconfigure()`` to name its members."""
    return getattr(dist_options, "enable_reconfigure", False)


def _gloo(store: dist.Store, rank: int, size: int, timeout: timedelta, group: str) -> Any:
    return dist.ProcessGroupGloo(store, rank, size, timeout)


def backend_creator(name: str) -> BackendCreator | None:
    """Returns a function that creates the named backend, or None if torch does not have it."""
    if hasattr(dist.Backend, "_ensure_backend_registered"):
        dist.Backend._ensure_backend_registered(name)
    plugin = dist.Backend._plugins.get(name.upper())
    if plugin is None:  # older versions do not register their own backends as plugins
        return _gloo if name.lower() == "gloo" and dist.is_gloo_available() else None

    def create(store: dist.Store, rank: int, size: int, timeout: timedelta, group: str) -> Any:
        if not plugin.extended_api:
            return plugin.creator_fn(store, rank, size, timeout)
        options = dist.distributed_c10d._DistributedBackendOptions()
        options.store = store
        options.group_rank = rank
        options.group_size = size
        options.timeout = timeout
        options.group_id = group
        options.global_ranks_in_group = []
        return plugin.creator_fn(options, None)

    return create
