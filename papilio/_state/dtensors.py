"""Handles DTensors without importing their module, which takes seconds."""

import sys
from typing import Any

import torch

_MODULE = "torch.distributed.tensor"


def is_sharded(tensor: object) -> bool:
    module = sys.modules.get(_MODULE)
    return module is not None and isinstance(tensor, module.DTensor)


def local(tensor: Any) -> torch.Tensor:
    """The memory that this rank holds of a tensor."""
    return tensor._local_tensor.detach() if is_sharded(tensor) else tensor


def address(tensor: torch.Tensor) -> int:
    """Also identifies an empty shard, because FSDP pads its storage."""
    if not is_sharded(tensor):
        return tensor.data_ptr()
    shard = local(tensor)
    return shard.untyped_storage().data_ptr() + int(shard.storage_offset()) * shard.itemsize


def full(tensor: Any) -> torch.Tensor:
    """A collective within the replica. An offloaded tensor first returns to the mesh's device."""
    if not is_sharded(tensor):
        return tensor
    return tensor.to(tensor.device_mesh.device_type).full_tensor()


def held(tensor: Any) -> list[slice]:
    """For each dimension, which of its indices this rank holds. A scalar has one dimension."""
    spans = [slice(0, length) for length in tensor.shape or (1,)]
    for axis, placement in enumerate(tensor.placements if is_sharded(tensor) else ()):
        if placement.is_shard():
            mesh, length = tensor.device_mesh, tensor.shape[placement.dim]
            start = min(-(-length // mesh.size(axis)) * mesh.get_local_rank(axis), length)
            spans[placement.dim] = slice(start, start + local(tensor).shape[placement.dim])
    return spans


def shard_dim(tensor: Any, mesh: Any, name: str) -> int | None:
    """Returns None if each rank holds all of it. Refuses a tensor that has no replicas."""
    if mesh is not None and tensor.device_mesh == mesh:
        across, within = tensor.placements
        if across.is_replicate() and (within.is_shard() or within.is_replicate()):
            return within.dim if within.is_shard() else None
    raise ValueError(
        f"papilio: the state holds sharded tensors that a restarted rank cannot get from another "
        f"replica: {name} has the placements {tensor.placements} on a mesh of shape "
        f"{tuple(tensor.device_mesh.shape)}. Shard all state with fully_shard() on one 2-D mesh "
        "(replicate, shard) of at least 2 x 2 ranks, and pass none of it in `local`. With plain "
        "FSDP or tensor parallelism, restart the job from a checkpoint instead of using attach()"
    )


def empty(shape: tuple, dtype: torch.dtype, mesh: Any, dim: int | None) -> torch.Tensor:
    module = sys.modules[_MODULE]
    placements = [module.Replicate(), module.Replicate() if dim is None else module.Shard(dim)]
    return module.empty(shape, dtype=dtype, device_mesh=mesh, placements=placements)


def shard_like(value: Any, parameter: Any) -> Any:
    """Shards optimizer state that a job without sharding has saved."""
    if not is_sharded(parameter) or is_sharded(value) or not torch.is_tensor(value):
        return value
    if value.shape != parameter.shape:
        return value
    return sys.modules[_MODULE].distribute_tensor(
        value, parameter.device_mesh, parameter.placements, src_data_rank=None
    )
