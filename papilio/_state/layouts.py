"""Describes the DTensors of a state, so that a receiver can create those that it lacks.

A description names no mesh. It names the parameter whose layout a tensor shares, and the receiver
uses its own parameter of that name, which a job that resumes may have sharded in another way.
"""

import math
import sys
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import torch

from papilio._state import dtensors

_MODEL = "model."  # begins the paths of the parameters


class Entry(NamedTuple):
    paths: list[str]
    tensor: Any
    owner: Any  # the parameter that has this tensor as its optimizer state, or None


def _layout(tensor: Any) -> tuple:
    return tensor.device_mesh, tuple(tensor.placements), tuple(tensor.shape)


def _encode(placement: Any) -> list[int]:
    """Empty for a replicated tensor, or else the dimension and the factor of a strided shard."""
    if placement.is_replicate():
        return []
    factor = getattr(placement, "split_factor", None)
    return [placement.dim] if factor is None else [placement.dim, factor]


def _decode(numbers: list[int], dimensions: int) -> Any:
    kinds = sys.modules["torch.distributed.tensor.placement_types"]
    match numbers:
        case []:
            return kinds.Replicate()
        case [int(dim)] if 0 <= dim < dimensions:
            return kinds.Shard(dim)
        case [int(dim), int(factor)] if 0 <= dim < dimensions and factor > 0:
            return kinds._StridedShard(dim, split_factor=factor)
    raise ValueError("its description shards a dimension that does not exist")


def describe(entries: list[Entry]) -> dict[str, dict[str, Any]]:
    """Returns a description of each DTensor, under its first path."""
    parameters: dict[Any, tuple[str, Any]] = {}  # by address, by layout and by mesh
    for paths, tensor, _ in entries:
        for path in paths:
            if path.startswith(_MODEL):
                for key in (dtensors.address(tensor), _layout(tensor), tensor.device_mesh):
                    parameters.setdefault(key, (path, tensor))
    described = {}
    for paths, tensor, owner in entries:
        address = 0 if owner is None else dtensors.address(owner)
        keys = [address] * bool(address) + [_layout(tensor), tensor.device_mesh]
        candidates = (parameters[key] for key in keys if key in parameters)
        on_same_mesh = (pair for pair in candidates if pair[1].device_mesh == tensor.device_mesh)
        path, parameter = next(on_same_mesh, (paths[0], tensor))
        described[paths[0]] = {"like": path, "local": dtensors.local(tensor).shape}
        if _layout(parameter) != _layout(tensor):
            described[paths[0]]["placements"] = [_encode(p) for p in tensor.placements]
    return described


def from_dimensions(dimensions: Mapping[str, int | None], own: Mapping[str, Any]) -> dict:
    """Converts the descriptions of older checkpoints, whose only mesh was (replicate, shard)."""
    sharded = {path: tensor for path, tensor in own.items() if dtensors.is_sharded(tensor)}
    meshes = {tensor.device_mesh for tensor in sharded.values()}
    if len(meshes) != 1 or meshes.pop().ndim != 2:
        return {}
    like, parameter = next(iter(sharded.items()))
    if not parameter.placements[0].is_replicate():
        return {}
    return {
        path: {"like": like, "placements": [[], [] if dim is None else [dim]]}
        for path, dim in dimensions.items()
    }


class Plan:
    """How to create a tensor that the receiver lacks. Nothing is allocated before ``create()``."""

    def __init__(
        self, dtype: torch.dtype, shape: tuple, described: dict | None, own: Mapping[str, Any]
    ) -> None:
        """``own`` has the receiver's tensors by path."""
        self._dtype = dtype
        self._shape = shape
        self._parameter: Any = None  # of a DTensor
        self._placements: list | None = None  # unless they are the parameter's
        self.nbytes = math.prod(shape) * dtype.itemsize
        if described is None:
            return
        parameter: Any = own.get(described["like"])
        if not dtensors.is_sharded(parameter):
            return
        if "placements" in described:
            self._parameter = parameter
            self._place(described["placements"])
        elif tuple(parameter.shape) == shape:
            self._parameter = parameter
            self.nbytes = dtensors.local(parameter).numel() * dtype.itemsize

    def _place(self, encoded: Iterable[list[int]]) -> None:
        sizes = self._parameter.device_mesh.shape
        self._placements = [_decode(numbers, len(self._shape)) for numbers in encoded]
        if len(self._placements) != len(sizes):  # the job resumes on another kind of mesh
            self._placements = [_decode([], 0)] * len(sizes)
        for placement, size in zip(self._placements, sizes, strict=True):
            self.nbytes //= 1 if placement.is_replicate() else size

    def create(self) -> torch.Tensor:
        if self._parameter is None:
            return torch.empty(self._shape, dtype=self._dtype, device="cpu")
        if self._placements is None:
            dense = torch.contiguous_format
            return torch.empty_like(self._parameter, dtype=self._dtype, memory_format=dense)
        return sys.modules["torch.distributed.tensor"].empty(
            self._shape,
            dtype=self._dtype,
            device_mesh=self._parameter.device_mesh,
            placements=self._placements,
        )
