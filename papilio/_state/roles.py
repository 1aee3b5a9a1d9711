"""What a rank's per-rank state depends on, apart from its place among the data-parallel ranks."""

import re
from typing import Any

from papilio import _torch_compat
from papilio._state import fsdp

_SHARED_BATCH = {"cp", "sp", "context"}  # in the names of mesh dimensions


def context_dimensions(model: Any) -> list[str]:
    """The dimensions of the model's mesh whose names say that their ranks divide a sequence."""
    roots = [_torch_compat.root_mesh(mesh) for mesh in fsdp.meshes(model)]
    names = {
        name
        for root in roots
        for name, size in zip(root.mesh_dim_names or (), root.shape, strict=False)
        if size > 1 and _SHARED_BATCH & set(re.split(r"[\W_]", name.lower()))
    }
    return sorted(names)


def describe(replica: list[int], data_parallel: set[int], place: str, context: list[str]) -> str:
    """It is empty if all ranks of the replica have their own data, in whatever sharding.

    ``data_parallel`` are the ranks with which this one averages all gradients, and ``place`` names
    its indices in the mesh.
    """
    inside = [position for position, rank in enumerate(replica) if rank in data_parallel]
    parts = len(replica) // max(1, len(inside))
    found = [f"part {min(inside, default=0) + 1} of a model in {parts} parts"] if parts > 1 else []
    found += [index for index in place.split(", ") if index.rpartition(" ")[0] in context]
    return ", ".join(found)
