"""Finds out how a script has divided its model, and refuses what does not fit the job's replicas.

Counterparts are overwritten with each other's state, so a wrong grid would corrupt the model.
"""

import math
import sys
from collections.abc import Iterator
from typing import Any, NoReturn

import torch.distributed as dist
from torch.distributed.distributed_c10d import _world

from papilio._backend.group.grid import Grid
from papilio._backend.group.group import Group
from papilio._backend.group.layout import Layout
from papilio._state import companions, dtensors, fsdp
from papilio._state.parts import parameters_of

_DECLARE = (
    'Name the ranks that hold equal tensors with replicas=mesh["replicate"], or list the ranks of '
    "each replica, as in replicas=[[0, 1], [2, 3]]"
)


def _refusal(why: str, job: str = "attach()") -> ValueError:
    return ValueError(f"papilio: {job} refuses the model of rank {dist.get_rank()}, because {why}")


def _ranks(group: Any) -> list[int]:
    return sorted(dist.get_process_group_ranks(group))


def stages_of(model: Any) -> list:
    """The ``PipelineStage`` objects of this model whose pipeline has several ranks."""
    if (module := sys.modules.get("torch.distributed.pipelining.stage")) is None:
        return []
    own = set(map(id, model.parameters()))
    stages = []
    for stage in companions.instances(module._PipelineStageBase):
        if not hasattr(stage, "group_size") or stage.group_size == 1:
            continue
        alive = stage.group is None or stage.group in _world.pg_map
        if alive and not own.isdisjoint(map(id, stage.submod.parameters())):
            stages.append(stage)
    return stages


def _pipelines(model: Any) -> Iterator[list[int]]:
    """Yields the ranks of each pipeline that has a stage in this model."""
    for stage in stages_of(model):
        yield _ranks(stage.group or dist.group.WORLD)


def refuse_stages(model: Any, job: str) -> None:
    for ranks in _pipelines(model):
        raise _refusal(f"it is one stage of a pipeline of ranks {ranks}. {_DECLARE}", job)


def refuse_hand_written_stage(peer: int, job: str) -> NoReturn:
    raise _refusal(
        f"it receives activations from rank {peer} and returns their gradients, as a stage of a "
        f"pipeline does, but the job takes that rank's model for a copy of its own. {_DECLARE}",
        job,
    )


def refuse_undeclared(model: Any, job: str) -> None:
    """Raises ValueError if this rank holds only a part of the model. ``job`` names the caller."""
    refuse_stages(model, job)
    fsdp.reshard([model])
    for name, parameter in model.named_parameters():
        if dtensors.is_sharded(parameter):
            raise _refusal(
                f"it has sharded tensors, as with FSDP or tensor parallelism: {name} has "
                f"{dtensors.describe(parameter)}. {_DECLARE}",
                job,
            )


def require_within_replica(model: Any, grid: Grid, job: str = "attach()") -> None:
    """Raises ValueError unless the model's shards and stages are all in this rank's replica."""
    for ranks in _pipelines(model):
        if not set(ranks) <= set(grid.replica):
            raise _refusal(
                f"its pipeline has the ranks {ranks}, but its replica has the ranks "
                f"{grid.replica}. {_DECLARE}",
                job,
            )
    for name, parameter in model.named_parameters():
        if dtensors.is_sharded(parameter):
            dtensors.require_replicas(parameter, grid.replica, name)


def _fsdp_grid(model: Any, optimizers: list) -> Grid | None:
    """The grid of a model that ``fully_shard()`` has put on one mesh, which is (replicate, shard)
    or only shards."""
    meshes = fsdp.meshes(model)
    if len(meshes) != 1 or (mesh := meshes[0]).ndim > 2:
        return None
    if mesh.size() != dist.get_world_size():
        return None
    if any(dtensors.is_sharded(p) and p.device_mesh != mesh for p in model.parameters()):
        return None
    updated = (p for optimizer in optimizers for p in parameters_of(optimizer))
    if any(p.requires_grad and not dtensors.is_sharded(p) for p in updated):
        raise _refusal(
            "the optimizer has parameters whose gradients FSDP does not average. Call "
            "fully_shard() on the root module, without ignored_params, before creating it; or "
            "average them yourself and pass replicas="
        )
    rows = mesh.mesh.reshape(-1, mesh.size(-1)).tolist()
    return Grid(Layout(rows), mesh.get_group(mesh.ndim - 1))


def _spans_all_ranks(model: Any) -> bool:
    """Whether its stages and shards leave no ranks for a second replica."""
    stages = max(map(len, _pipelines(model)), default=1)
    splits = (math.prod(map(len, dtensors.splitting_ranks(p))) for p in model.parameters())
    return 1 < stages * max(splits, default=1) == dist.get_world_size()


def inferred_grid(model: Any, optimizers: list) -> Grid | None:
    """The grid of a script that declares none. It is None if each rank holds the whole model.

    With tensor or pipeline parallelism, it creates a process group.
    """
    if not stages_of(model) and (grid := _fsdp_grid(model, optimizers)):
        return grid
    if _spans_all_ranks(model):
        return Grid.declared([list(range(dist.get_world_size()))])
    refuse_undeclared(model, "attach()")
    return None


def require_averaged(model: Any, wrappers: list, grid: Grid | None, job: Group) -> None:
    """Raises ValueError if DDP or FSDP averages over other ranks than the counterparts.

    ``wrappers`` are the model's DDP modules, and ``job`` is the attached group.
    """
    if grid is None:
        refuse_stages(model, "attach()")
        for ranks in (_ranks(wrapper.process_group) for wrapper in wrappers):
            if not set(job.global_ranks() or range(job.size)) <= set(ranks):
                raise _refusal(
                    f"DDP averages its gradients only over the ranks {ranks} of the job's "
                    f"{job.size}, so the other ranks hold other weights. {_DECLARE}"
                )
        return
    require_within_replica(model, grid)
    groups = {wrapper.process_group: "DDP" for wrapper in wrappers}
    groups |= dict.fromkeys(fsdp.replicate_groups(model), "FSDP")
    for group, kind in groups.items():
        if not set(_ranks(group)) <= set(grid.replica):
            _require_counterparts(group, kind, grid)
    if grid.layout.sharded:
        for group in (dist.group.WORLD, grid.inside, *groups):
            if (handle := Group.if_papilio(group)) and handle.option("mode") != "consistent":
                raise _refusal('its groups need the default mode="consistent"')
    candidates = (group for group in _world.pg_map if Group.if_papilio(group))
    if len(grid.counterparts) > 1 and sorted(grid.counterparts) not in map(_ranks, candidates):
        raise _refusal(
            f"no Papilio group has exactly the ranks {grid.counterparts}, which replicas= declares "
            "to hold equal tensors, so nothing averages their gradients. Create that group before "
            "attach(), and give it to DDP or FSDP"
        )


def _require_counterparts(group: Any, kind: str, grid: Grid) -> None:
    if _ranks(group) != sorted(grid.counterparts):
        raise _refusal(
            f"{kind} averages its gradients over the ranks {_ranks(group)}, but according to "
            f"replicas=, the ranks {grid.counterparts} hold equal tensors. {_DECLARE}"
        )
    if (handle := Group.if_papilio(group)) is None:
        raise _refusal(
            f"the group in which {kind} averages the replicas must use Papilio. With FSDP, that is "
            "the first mesh dimension; override only the backends of the groups within a replica"
        )
    if handle.store is None:
        raise _refusal(
            "its groups were split from the default one; remove init_process_group's device_id"
        )
