"""Handles DTensors without importing their module, which takes seconds."""

import sys
from typing import Any

import torch

from papilio._backend.runtime import _progress

_MODULE = "torch.distributed.tensor"
_boxes: dict[tuple, list[slice]] = {}  # by layout, because each save asks for all tensors


def is_sharded(tensor: object) -> bool:
    module = sys.modules.get(_MODULE)
    return module is not None and isinstance(tensor, module.DTensor)


def local(tensor: Any) -> torch.Tensor:
    """The memory that this rank holds of a tensor."""
    return tensor._local_tensor.detach() if is_sharded(tensor) else tensor


def address(tensor: Any) -> int:
    """Also identifies an empty shard, because FSDP pads its storage."""
    if not is_sharded(tensor):
        return tensor.data_ptr()
    shard = tensor._local_tensor
    return shard.untyped_storage().data_ptr() + int(shard.storage_offset()) * shard.itemsize


def full(tensor: Any) -> torch.Tensor:
    """A collective within the replica. An offloaded tensor first returns to the mesh's device."""
    if not is_sharded(tensor):
        return tensor
    whole = tensor.to(tensor.device_mesh.device_type).full_tensor()
    _progress.advance("gathering shards")
    return whole


def _chunk(indices: torch.Tensor, count: int, index: int) -> torch.Tensor:
    size = -(-len(indices) // count)
    return indices[size * index : size * (index + 1)]


def _indices(tensor: Any, dim: int) -> torch.Tensor:
    """Applies the placements from left to right, as DTensor defines them."""
    mesh = tensor.device_mesh
    indices = torch.arange(tensor.shape[dim], device="cpu")
    for axis, placement in enumerate(tensor.placements):
        if not placement.is_replicate() and placement.dim % tensor.ndim == dim:
            count = getattr(placement, "split_factor", 1)
            pieces = (_chunk(indices, count, piece) for piece in range(count))
            own = mesh.get_local_rank(axis)
            indices = torch.cat([_chunk(piece, mesh.size(axis), own) for piece in pieces])
    return indices


def held(tensor: Any) -> list[slice]:
    """For each dimension, which of its indices this rank holds. A scalar has one dimension.

    Raises ValueError if this rank's part is not a single box.
    """
    if not is_sharded(tensor):
        return [slice(0, length) for length in tensor.shape or (1,)]
    mesh = tensor.device_mesh
    layout = (tensor.placements, mesh.shape, *mesh.get_coordinate(), tensor.shape)
    if (key := (*layout, tensor._local_tensor.shape)) not in _boxes:
        _boxes[key] = _box_of(tensor)
    return list(_boxes[key])


def _box_of(tensor: Any) -> list[slice]:
    spans = [slice(0, length) for length in tensor.shape or (1,)]
    error = ValueError(f"papilio: with {describe(tensor)}, a rank holds no single box of a tensor")
    if any(placement.is_partial() for placement in tensor.placements):
        raise error
    for dim, length in enumerate(local(tensor).shape):
        indices = _indices(tensor, dim)
        start = int(indices[0]) if len(indices) else tensor.shape[dim]
        if not torch.equal(indices, torch.arange(start, start + length, device="cpu")):
            raise error
        spans[dim] = slice(start, start + length)
    return spans


def is_box(tensor: Any) -> bool:
    try:
        held(tensor)
    except ValueError:
        return False
    return True


def part_of(whole: torch.Tensor, tensor: Any) -> torch.Tensor:
    """Selects what this rank holds of a DTensor from all of its values."""
    for dim in range(whole.ndim):
        whole = whole.index_select(dim, _indices(tensor, dim))
    return whole


def describe(tensor: Any) -> str:
    return (
        f"the placements {tensor.placements} on a mesh of shape {tuple(tensor.device_mesh.shape)}"
    )


def _ranks_along(mesh: Any, axis: int) -> list[int]:
    index = list(mesh.get_coordinate())
    index[axis] = slice(None)
    return mesh.mesh[tuple(index)].tolist()


def splitting_ranks(tensor: Any) -> list[list[int]]:
    """For each dimension of the mesh that divides the tensor, this rank's group along it."""
    if not is_sharded(tensor):
        return []
    mesh = tensor.device_mesh
    divided = (axis for axis, p in enumerate(tensor.placements) if not p.is_replicate())
    return [_ranks_along(mesh, axis) for axis in divided if mesh.size(axis) > 1]


def require_replicas(tensor: Any, replica: list[int] | None, name: str) -> None:
    """Raises ValueError unless all shards of a DTensor are on these ranks of one replica."""
    divided = [axis for axis, p in enumerate(tensor.placements) if not p.is_replicate()]
    if replica is None:
        remedy = (
            "Pass none of it in `local`, and name the ranks that hold equal shards with "
            'replicas=mesh["replicate"]'
        )
    elif any(placement.is_partial() for placement in tensor.placements):
        remedy = "Redistribute it to Shard or Replicate"
    elif any(set(_ranks_along(tensor.device_mesh, axis)) - set(replica) for axis in divided):
        remedy = f"Shard it only within the replica (ranks {replica}), or correct replicas="
    else:
        return
    raise ValueError(
        "papilio: the state holds sharded tensors that a restarted rank cannot get from another "
        f"replica: {name} has {describe(tensor)}. {remedy}"
    )


def is_whole_for(value: Any, parameter: Any) -> bool:
    """Whether ``value`` is a plain tensor with the full shape of a sharded parameter."""
    if not is_sharded(parameter) or is_sharded(value) or not torch.is_tensor(value):
        return False
    return bool(value.shape == parameter.shape)


def shard_like(value: Any, parameter: Any) -> Any:
    """Shards optimizer state that a job without sharding has saved."""
    if not is_whole_for(value, parameter):
        return value
    return sys.modules[_MODULE].distribute_tensor(
        value, parameter.device_mesh, parameter.placements, src_data_rank=None
    )
