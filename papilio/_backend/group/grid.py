"""A job as a grid of replicas and positions. The ranks at one position are counterparts."""

import operator
from typing import Any

import torch.distributed as dist

from papilio import _torch_compat
from papilio._backend.group.group import Group
from papilio._backend.group.layout import Layout

_INSIDE = "replica_shard"  # the backend allows no substitutes in a group with such a description


def _is_mesh(declaration: Any) -> bool:
    return isinstance(declaration, dist.device_mesh.DeviceMesh)


def partition(declaration: Any) -> list[list[int]]:
    """Divides the job's global ranks into groups, without a collective.

    A slice of a ``DeviceMesh`` stands for all groups of its kind in its root mesh. A list of rank
    lists stands for itself. Raises ValueError unless each rank is in exactly one group.
    """
    if _is_mesh(declaration):
        groups = _torch_compat.groups_like(declaration)
    else:
        try:
            groups = [[operator.index(rank) for rank in ranks] for ranks in declaration]
        except TypeError:
            raise TypeError(
                f"papilio: {declaration!r} must be a slice of a DeviceMesh, such as "
                'mesh["replicate"], or a list of lists of ranks'
            ) from None
    size = dist.get_world_size()
    if not all(groups) or sorted(rank for ranks in groups for rank in ranks) != list(range(size)):
        raise ValueError(
            f"papilio: the groups {groups} must hold each of the job's {size} ranks exactly once"
            + ("; slice a mesh of all ranks" if _is_mesh(declaration) else "")
        )
    return groups


def _place_in(mesh: Any, replica: list[int]) -> str:
    """This rank's indices in the named dimensions that lie within its replica."""
    coordinate = list(mesh.get_coordinate())
    indices = []
    for dim, name in enumerate(mesh.mesh_dim_names or ()):
        ranks = mesh.mesh[(*coordinate[:dim], slice(None), *coordinate[dim + 1 :])].tolist()
        if len(ranks) > 1 and set(ranks) <= set(replica):
            indices.append(f"{name} {coordinate[dim] + 1}/{len(ranks)}")
    return ", ".join(sorted(indices))


class Grid:
    def __init__(
        self, layout: Layout, inside: dist.ProcessGroup, is_declared: bool = False
    ) -> None:
        """``inside`` holds the ranks of this rank's replica, in any order."""
        self.layout = layout
        self.inside = inside
        self.is_declared = is_declared
        self.replica = layout.replica_of[dist.get_rank()]
        self.position = layout.position_of(dist.get_rank())
        self.counterparts = layout.counterparts[self.position]
        self.place = ""  # names the position by the dimensions of a declared mesh, for checkpoints
        device_types = [device.type for device in inside._device_types]
        self.device_type = "cpu" if "cpu" in device_types else device_types[0]  # for `inside`

    @staticmethod
    def layout_of(replicas: Any) -> Layout:
        """``replicas`` is a mesh slice of counterparts, or lists the ranks of each replica."""
        groups = partition(replicas)
        if len({len(ranks) for ranks in groups}) > 1:
            raise ValueError(f"papilio: the replicas in replicas={groups} must have equal sizes")
        layout = Layout(groups)
        return Layout(layout.counterparts) if _is_mesh(replicas) else layout

    @staticmethod
    def declared(replicas: Any) -> "Grid":
        """Creates a process group, so all ranks must call it at the same place of the script.

        A restarted rank is alone in that group until ``restart.connect_replica()``.
        """
        layout = Grid.layout_of(replicas)
        inside, _ = dist.new_subgroups_by_enumeration(
            layout.replicas, pg_options=Group.of().backend.options, group_desc=_INSIDE
        )
        grid = Grid(layout, inside, is_declared=True)
        if _is_mesh(replicas):
            grid.place = _place_in(_torch_compat.root_mesh(replicas), grid.replica)
        return grid
