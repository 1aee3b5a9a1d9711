"""The mesh over which a member shards its model."""

import datetime
import functools
import os
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist

from papilio import _torch_compat
from papilio._diloco.host_link import HostLink
from papilio._group.group import Group
from papilio._membership.followers import OWN_GROUPS
from papilio._runtime._host_backend import meeting_folder
from papilio._state import dtensors, fsdp
from papilio._state.parts import parameters_of

_DESCRIPTION = f"{OWN_GROUPS}host_mesh"
_REMEDY = "fully_shard(module, mesh=papilio.host_mesh())"
_groups: list[dist.ProcessGroup] = []


def host_ranks(caller: str) -> list[int]:
    if not {"LOCAL_RANK", "LOCAL_WORLD_SIZE"} <= os.environ.keys():
        raise ValueError(
            f"papilio: {caller} needs LOCAL_RANK and LOCAL_WORLD_SIZE; start the script with "
            "`papilio run` or torchrun"
        )
    first = dist.get_rank() - int(os.environ["LOCAL_RANK"])
    return list(range(first, first + int(os.environ["LOCAL_WORLD_SIZE"])))


@functools.cache
def _link() -> HostLink:
    link = HostLink(dist.get_rank(), host_ranks("host_mesh()"), Group.of().timeout)

    def choose(store: dist.Store, backend: str, ranks: list[int], description: str) -> dist.Store:
        """The job's store has the addresses of earlier processes, and does not exist with links."""
        if description != _DESCRIPTION:
            return store
        path = os.path.join(meeting_folder(), f"mesh-{link.token}-{len(_groups)}")
        return dist.FileStore(path, len(ranks))

    _torch_compat.choose_group_stores(choose)
    return link


def host_mesh(device_type: str | None = None) -> Any:
    """Returns a ``DeviceMesh`` of the ranks that this host's launcher has started.

    It is meant for ``fully_shard()`` within a member, under ``DiLoCo``. All ranks of the host must
    call it, and no other rank takes part. The mesh uses NCCL for "cuda", which is the default if
    there is a GPU, and Gloo for "cpu".
    """
    device_type = device_type or ("cuda" if torch.cuda.is_available() else "cpu")
    if device_type not in ("cpu", "cuda"):
        raise ValueError(f"papilio: host_mesh() supports 'cpu' and 'cuda', not {device_type!r}")
    return _mesh(device_type, dist.group.WORLD)


@functools.cache
def _mesh(device_type: str, world: Any) -> Any:
    from torch.distributed.device_mesh import DeviceMesh

    link = _link()
    if device_type == "cuda" and not torch.cuda.is_initialized():
        torch.cuda.set_device(link.ranks.index(dist.get_rank()) % torch.cuda.device_count())
    # Gloo does not authenticate its peers, so it must not listen on a public address.
    with mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME="lo"):
        group = dist.new_group(
            link.ranks,
            datetime.timedelta(seconds=Group.of().timeout),
            "cpu:gloo,cuda:nccl" if device_type == "cuda" else "gloo",
            use_local_synchronization=True,
            group_desc=_DESCRIPTION,
        )
    _groups.append(group)
    return DeviceMesh.from_group(group, device_type, mesh_dim_names=("host",))


def link_of(model: Any, optimizers: list) -> HostLink | None:
    """Returns None for a model that is not sharded. Refuses all other ways to shard one."""
    fsdp.refuse_wrappers(model, "DiLoCo")
    fsdp.reshard([model])
    named = dict(model.named_parameters())
    if not any(map(dtensors.is_sharded, named.values())):
        return None
    why, ours = "", {group.group_name for group in _groups}
    updated = (p for optimizer in optimizers for p in parameters_of(optimizer) if p.requires_grad)
    if not all(map(dtensors.is_sharded, updated)):
        why = "create the optimizer after sharding the root module, without ignored_params"
    for name, one in named.items():
        if dtensors.is_sharded(one):
            if one.device_mesh.ndim > 1 or one.device_mesh.get_group().group_name not in ours:
                why = f"{name} is on another mesh; use {_REMEDY}"
        elif one.requires_grad:
            why = f"{name} is trained, but not sharded; call {_REMEDY} on the root module last"
    if not fsdp.has_units(model):
        why = f"tensor parallelism is not supported; use {_REMEDY}"
    if why:
        raise ValueError(f"papilio: DiLoCo refuses the sharding of rank {dist.get_rank()}: {why}")
    return _link()
