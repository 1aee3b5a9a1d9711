"""The mesh of a member that is one host. Its ranks meet without the job's store."""

import datetime
import functools
import math
import os
from collections.abc import Sequence
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist

from papilio import _torch_compat
from papilio._backend.group.grid import Grid
from papilio._backend.group.group import OWN_GROUPS, Group
from papilio._backend.group.layout import Layout
from papilio._backend.runtime._host_backend import meeting_folder
from papilio._diloco.model.host_link import HostLink

_DESCRIPTION = f"{OWN_GROUPS}host_mesh"
_groups: list[dist.ProcessGroup] = []
_shaped: list[Any] = []  # the default groups under which a shape has declared this host a member


def host_ranks(caller: str) -> list[int]:
    if not {"LOCAL_RANK", "LOCAL_WORLD_SIZE"} <= os.environ.keys():
        raise ValueError(
            f"papilio: {caller} needs LOCAL_RANK and LOCAL_WORLD_SIZE; start the script with "
            "`papilio run` or torchrun"
        )
    first = dist.get_rank() - int(os.environ["LOCAL_RANK"])
    return list(range(first, first + int(os.environ["LOCAL_WORLD_SIZE"])))


@functools.cache
def host_link() -> HostLink:
    link = HostLink(dist.get_rank(), host_ranks("host_mesh()"), Group.of().timeout)

    def choose(store: dist.Store, backend: str, ranks: list[int], description: str) -> dist.Store:
        """The job's store has the addresses of earlier processes, and does not exist with links."""
        if description != _DESCRIPTION:
            return store
        path = os.path.join(meeting_folder(), f"mesh-{link.token}-{len(_groups)}-{ranks[0]}")
        return dist.FileStore(path, len(ranks))

    _torch_compat.choose_group_stores(choose)
    return link


def host_mesh(
    device_type: str | None = None,
    shape: Sequence[int] | None = None,
    names: Sequence[str] | None = None,
) -> Any:
    """Returns a ``DeviceMesh`` of the ranks that this host's launcher has started.

    It is meant for the parallelism within a member, under ``DiLoCo``. All ranks of the host must
    call it, and no other rank takes part.

    Args:
        device_type: "cuda" for NCCL, which is the default if there is a GPU, or "cpu" for Gloo.
        shape: the sizes of the dimensions, of which one may be -1. It declares that this host's
            ranks hold one model together. The default is one dimension with the name "host".
        names: the names of the dimensions in ``shape``.
    """
    device_type = device_type or ("cuda" if torch.cuda.is_available() else "cpu")
    if device_type not in ("cpu", "cuda"):
        raise ValueError(f"papilio: host_mesh() supports 'cpu' and 'cuda', not {device_type!r}")
    if shape is None and names is None:
        return _flat_mesh(device_type, dist.group.WORLD)
    if shape is None or names is None or not 0 < len(shape) == len(names) == len(set(names)):
        raise ValueError(
            f"papilio: host_mesh() needs a shape and a different name for each of its dimensions, "
            f"not shape={shape!r} and names={names!r}"
        )
    return _shaped_mesh(device_type, _checked_shape(shape), tuple(names), dist.group.WORLD)


def _checked_shape(shape: Sequence[int]) -> tuple[int, ...]:
    count = len(host_ranks("host_mesh()"))
    given = math.prod(size for size in shape if size > 0)
    sizes = tuple(count // given if size == -1 else size for size in shape)
    if math.prod(sizes) != count or min(sizes) < 1 or list(shape).count(-1) > 1:
        raise ValueError(
            f"papilio: host_mesh() cannot arrange the {count} ranks of this host in "
            f"shape={tuple(shape)}; change the shape or the number of ranks"
        )
    return sizes


def _new_group(ranks: list[int], device_type: str) -> dist.ProcessGroup:
    # Gloo does not authenticate its peers, so it must not listen on a public address.
    with mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME="lo"):
        group = dist.new_group(
            ranks,
            datetime.timedelta(seconds=Group.of().timeout),
            "cpu:gloo,cuda:nccl" if device_type == "cuda" else "gloo",
            use_local_synchronization=True,
            group_desc=_DESCRIPTION,
        )
    _groups.append(group)
    return group


@functools.cache
def _flat_mesh(device_type: str, world: Any) -> Any:
    from torch.distributed.device_mesh import DeviceMesh

    ranks = host_link().ranks
    if device_type == "cuda" and not torch.cuda.is_initialized():
        torch.cuda.set_device(ranks.index(dist.get_rank()) % torch.cuda.device_count())
    group = _new_group(ranks, device_type)
    return DeviceMesh.from_group(group, device_type, mesh_dim_names=("host",))


@functools.cache
def _shaped_mesh(
    device_type: str, shape: tuple[int, ...], names: tuple[str, ...], world: Any
) -> Any:
    flat = _flat_mesh(device_type, world)
    ranks = flat.mesh.view(shape)
    groups = []
    for dim, size in enumerate(shape):
        lines = ranks.movedim(dim, -1).reshape(-1, size).tolist()
        own = next(line for line in lines if dist.get_rank() in line)
        groups.append(_new_group(own, device_type))
    _shaped.append(world)
    return type(flat).from_group(groups, device_type, ranks, mesh_dim_names=names)


def is_host_group(group: dist.ProcessGroup) -> bool:
    return group.group_desc == _DESCRIPTION


def has_shape() -> bool:
    return dist.group.WORLD in _shaped


def host_grid(is_declared: bool) -> Grid:
    """Hosts may differ, so the grid has only this one. Call ``host_mesh()`` first."""
    ranks = host_link().ranks
    inside = next(group for group in reversed(_groups) if group.size() == len(ranks))
    return Grid(Layout([ranks]), inside, is_declared)
