"""Inspects and hooks the modules of ``fully_shard()``."""

import sys
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist

from papilio import _torch_compat
from papilio._group.group import Group
from papilio._state import dtensors
from papilio._state.parts import parameters_of

_LARGEST_WEIGHT = 1e3


def classes(name: str = "FSDPModule") -> tuple[type, ...]:
    """Empty in a process that has not imported FSDP."""
    module = sys.modules.get("torch.distributed.fsdp")
    return (getattr(module, name),) if module else ()


def _units(things: Iterable, kind: str = "FSDPModule") -> list:
    roots = (thing for thing in things if isinstance(thing, torch.nn.Module))
    return [
        module for root in roots for module in root.modules() if isinstance(module, classes(kind))
    ]


def reshard(things: Iterable) -> None:
    """After an evaluation, modules still expose their gathered parameters.

    All ranks of a replica must call this, because it adds all-gathers to the next forward pass.
    """
    for unit in _units(things):
        unit.reshard()


@torch.no_grad()
def clear_uninitialized(model: torch.nn.Module) -> None:
    """A restarted rank has run the broadcasts of its setup alone, so its shards may hold arbitrary
    bits until it joins. A script that checks its loss for NaN would never get that far."""
    for shard in (dtensors.local(p) for p in model.parameters() if dtensors.is_sharded(p)):
        if shard.is_floating_point() and not shard.float().abs().lt(_LARGEST_WEIGHT).all():
            shard.zero_()


def on_unshard(model: torch.nn.Module, hook: Callable[[list[torch.Tensor]], None]) -> None:
    """Passes the gathered parameters, for which autograd computes gradients, to ``hook``."""
    for unit in _units([model]):
        _torch_compat.after_fsdp_unshard(unit, hook)


def has_units(model: Any) -> bool:
    return bool(_units([model]))


def refuse_wrappers(model: Any, job: str) -> None:
    wrappers = _units([model], "FullyShardedDataParallel")
    if any(wrapper.sharding_strategy.name != "NO_SHARD" for wrapper in wrappers):
        raise ValueError(f"papilio: {job} needs fully_shard(), not FullyShardedDataParallel")


def mesh_of(model: Any, optimizers: list, group: Any) -> Any:
    """Returns the mesh of an HSDP model, or None without sharding. Refuses all other sharding."""
    refuse_wrappers(model, "attach()")
    reshard([model])
    sharded = {name: p for name, p in model.named_parameters() if dtensors.is_sharded(p)}
    if not sharded:
        return None
    # DTensor's caches may give a parameter an equal mesh with other process groups than FSDP uses.
    groups = (one for unit in _units([model]) for one in _torch_compat.fsdp_parameter_groups(unit))
    meshes = {tuple(one.mesh_info.mesh.get_all_groups()): one.mesh_info.mesh for one in groups}
    mesh: Any = next(iter(meshes.values()), None)
    hybrid = len(meshes) == 1 and mesh.ndim == 2 and min(mesh.shape) > 1
    for name, parameter in sharded.items():
        dtensors.shard_dim(parameter, mesh if hybrid else None, name)
    if why := _obstacle(mesh, optimizers, group):
        raise ValueError(f"papilio: rank {dist.get_rank()} cannot attach this sharded model: {why}")
    return mesh


def _obstacle(mesh: Any, optimizers: list, group: Any) -> str | None:
    if group not in (None, dist.group.WORLD) or mesh.size() != dist.get_world_size():
        return "its mesh must hold all ranks, and `group` must be the default group"
    across, within = (Group.if_papilio(mesh.get_group(dim)) for dim in range(2))
    if across is None:
        return "the first mesh dimension must use Papilio; override only the second one's backend"
    if across.store is None:
        return "its groups were split from the default one; remove init_process_group's device_id"
    if any(one and one.option("mode") != "consistent" for one in (across, within)):
        return 'its groups need the default mode="consistent"'
    updated = (p for optimizer in optimizers for p in parameters_of(optimizer))
    if any(p.requires_grad and not dtensors.is_sharded(p) for p in updated):
        return (
            "the optimizer has parameters whose gradients FSDP does not average; call "
            "fully_shard() on the root module, without ignored_params, before creating it"
        )
    return None
