"""Inspects and hooks the modules of ``fully_shard()``."""

import sys
from collections.abc import Callable, Iterable
from typing import Any

import torch

from papilio import _torch_compat
from papilio._state import dtensors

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


def _mesh_infos(model: Any) -> list:
    """DTensor's caches may give a parameter an equal mesh with other groups than FSDP uses."""
    units = _units([model])
    return [group.mesh_info for u in units for group in _torch_compat.fsdp_parameter_groups(u)]


def meshes(model: Any) -> list:
    """The different meshes that ``fully_shard()`` was given for parts of this model."""
    found = {tuple(info.mesh.get_all_groups()): info.mesh for info in _mesh_infos(model)}
    return list(found.values())


def replicate_groups(model: Any) -> list:
    """The process groups in which FSDP all-reduces the gradients of shards."""
    infos = _mesh_infos(model)
    return [info.replicate_process_group for info in infos if info.replicate_mesh_dim is not None]
