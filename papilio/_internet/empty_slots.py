"""Refuses a loader whose sampler gives a share of the data to slots that have no member.

``job.batches()`` replaces the loader's sampler, so its loaders are never refused.
"""

from typing import Any

import torch.distributed as dist

from papilio._backend.group.group import Group
from papilio._job.data.samplers import length_or_none, split_of

_FREE_BATCHES = 2  # a script may look at one, and Accelerate fetches another one in advance


def _divided_among(sampler: Any, ranks: int) -> Any:
    """Returns that sampler or one within it if it divides the data among so many ranks."""
    while hasattr(sampler, "__dict__"):
        if (split := split_of(sampler)) and split[1] == ranks:
            return sampler
        sampler = vars(sampler).get("sampler")
    return None


def check_batch(world: Group, sampler: Any, fetched: int) -> None:
    """Raises ValueError early in an epoch. ``fetched`` counts the loader's earlier batches.

    The members decide, because a rank outside the job does not know which slots are filled.
    """
    if fetched > _FREE_BATCHES or (divided := _divided_among(sampler, world.size)) is None:
        return
    if (length := length_or_none(sampler)) is None or fetched < min(length, _FREE_BATCHES):
        return
    if dist.is_initialized() and world.is_member and (empty := len(world.view().absent)):
        raise ValueError(
            f"papilio: rank {world.rank} refuses a loader whose {type(divided).__name__} divides "
            f"the data among {world.size} slots, because {empty} of them are empty and their data "
            "would be skipped. Train with `for batch in job.batches(loader)`, or with Papilio's "
            "callback for your framework. To evaluate, create the sampler within "
            "`with papilio.live_world():`, or use a loader over the whole dataset"
        )
