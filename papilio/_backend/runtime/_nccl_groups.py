"""The NCCL groups that a program creates beside Papilio's.

NCCL waits for a dead rank and admits no new one, so DiLoCo takes over the group of a DDP module.
"""

import functools
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import _world

from papilio import _torch_compat
from papilio._backend.group.group import Group


def _nccl_backend(group: Any) -> Any:
    if not any(device.type == "cuda" for device in group._device_types):
        return None
    backend = group._get_backend(torch.device("cuda"))
    backend = getattr(backend, "wrapped_pg", backend)
    return backend if "nccl" in type(backend).__name__.lower() else None


def of_program() -> list:
    """The NCCL backends of torch's groups that have several ranks."""
    found = (_nccl_backend(group) for group in list(_world.pg_map) if group.size() > 1)
    return [backend for backend in found if backend is not None]


def is_pure(group: Any) -> bool:
    """Whether NCCL is the group's only backend."""
    return len(group._device_types) == 1 and _nccl_backend(group) is not None


def take_over(group: Any) -> None:
    """A collective of the group, whose later calls all go through a new Papilio group."""
    torch.cuda.synchronize(group.bound_device_id)
    twin = dist.new_group(dist.get_process_group_ranks(group), use_local_synchronization=True)
    _nccl_backend(group).shutdown()
    kind = dist.ProcessGroup.BackendType.CUSTOM
    for device in ("cpu", "cuda"):
        group._register_backend(torch.device(device), kind, Group.of(twin).backend)
    group._set_default_backend(kind)


@functools.cache
def postpone_connections(invited: bool) -> None:
    """Lets a rank that starts without its peers get as far as DiLoCo.

    Its NCCL groups connect at their first collective, and DDP's constructor issues none on them.
    Device meshes have their own way to restart.
    """

    def postpones(backend: str, description: str) -> bool:
        if backend != "nccl" or description.startswith("mesh_") or not dist.is_initialized():
            return False
        return invited or bool((world := Group.if_papilio()) and world.is_alone)

    _torch_compat.postpone_nccl_groups(postpones)
