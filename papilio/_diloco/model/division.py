"""Finds out which ranks form this rank's member, and checks how they divide the model."""

from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist

from papilio._backend.group.grid import Grid
from papilio._backend.group.group import Group
from papilio._diloco.model import host_mesh
from papilio._diloco.model.group_link import GroupLink
from papilio._diloco.model.member_link import MemberLink
from papilio._diloco.model.member_tensors import MemberTensors
from papilio._job.replicas import restart
from papilio._membership.links.link_discovery import LinkDiscovery
from papilio._state import companions, dtensors, fsdp
from papilio._state.parallelism import stages_of
from papilio._state.parts import parameters_of

_REMEDY = (
    'declare the members with DiLoCo(..., replicas=mesh["replicate"]), or divide the model only '
    "over papilio.host_mesh()"
)


def _dividing_groups(model: torch.nn.Module) -> Iterator[tuple[str, dist.ProcessGroup]]:
    """Yields the groups over which the model is divided, each with a phrase for messages."""
    for name, parameter in model.named_parameters():
        if dtensors.is_sharded(parameter):
            sharded: Any = parameter
            for group in sharded.device_mesh.get_all_groups():
                yield f"{name} is on a mesh", group
    for stage in stages_of(model):
        yield "the model is a stage of a pipeline", stage.group or dist.group.WORLD


def require_whole(model: torch.nn.Module) -> None:
    """For a member of one rank. A script may create its pipeline stage after the job."""
    for what, _ in _dividing_groups(model):
        raise ValueError(
            f"papilio: DiLoCo refuses the model of rank {dist.get_rank()}: {what}, but the other "
            f"ranks of its member are unknown; {_REMEDY}, before you create DiLoCo"
        )


class Division:
    """The ranks of a member that hold one model together."""

    def __init__(
        self, model: torch.nn.Module, optimizers: list, grid: Grid, link: MemberLink, inner: list
    ) -> None:
        """``inner`` are the groups within a declared member."""
        self.link = link
        self.inner = inner
        self._model = model
        self._grid = grid
        self.require_within_member()
        stages = sorted(stage.stage_index for stage in stages_of(model))
        self.tensors = MemberTensors(model, grid, link, stages)
        self.refuse_together(self._why_unsupported(optimizers))
        world = Group.of()
        # The job may have begun with only some of the ranks, which then join later with the rest.
        if not all(link.gather("the creation of DiLoCo", world.is_member)):
            if not world.is_alone:
                world.withdraw()
        elif grid.is_declared:  # the values of a restarted member are replaced anyway
            self.tensors.compare_all_copies()

    def refuse_together(self, why: str) -> None:
        """A collective that raises ValueError on all ranks if one of them has a reason."""
        reasons = self.link.gather("the check of the model", why)
        for rank, reason in zip(self.link.ranks, reasons, strict=True):
            if reason:
                raise ValueError(f"papilio: DiLoCo refuses the model of rank {rank}: {reason}")

    def _wrappers(self) -> list:
        return companions.wrappers_of(self._model.parameters(), companions.candidates(self._model))

    def require_within_member(self) -> None:
        """A collective. The members train alone, so no group of the model may connect them."""
        averaging = (("DDP averages in a group", ddp.process_group) for ddp in self._wrappers())
        why = ""
        for what, group in (*_dividing_groups(self._model), *averaging):
            ranks = dist.get_process_group_ranks(group)
            if not set(ranks) <= set(self._grid.replica):
                why = (
                    f"{what} of the ranks {ranks}, but its member has the ranks {self.link.ranks}. "
                    "DiLoCo averages between the members, so use only dimensions within a member"
                )
            elif not (isinstance(self.link, GroupLink) or host_mesh.is_host_group(group)):
                why = f"{what} that is not part of papilio.host_mesh(); {_REMEDY}"
        self.refuse_together(why)

    def _why_unsupported(self, optimizers: list) -> str:
        model = self._model
        if name := next((n for n, b in model.named_buffers() if dtensors.is_sharded(b)), None):
            return f"the buffer {name} is a DTensor; make it a plain tensor or a frozen parameter"
        if fsdp.has_units(model) and not self._wrappers():
            for name, parameter in model.named_parameters():
                is_plain = parameter.requires_grad and not dtensors.is_sharded(parameter)
                if is_plain and self.tensors.has_copies(parameter):
                    return f"{name} is trained, but not sharded; shard the root module last"
        own = set(map(id, model.parameters()))
        updated = (p for optimizer in optimizers for p in parameters_of(optimizer))
        if any(p.requires_grad and not (id(p) in own or dtensors.is_sharded(p)) for p in updated):
            return (
                "its optimizer has parameters that the model does not hold; create the optimizer "
                "after sharding the root module, and add other trained tensors to the model"
            )
        return ""


def _declared(model: torch.nn.Module, optimizers: list, replicas: Any, wait: float) -> Division:
    world = Group.of()
    if (links := world.find(LinkDiscovery)) and links.invited:
        raise ValueError(
            "papilio: in a job with invitations, any slot may be empty, so DiLoCo takes no "
            "`replicas`; divide the model over papilio.host_mesh(shape=..., names=...)"
        )
    layout = Grid.layout_of(replicas)
    restart.require_same_layout(world, layout)
    restart.announce(world, layout)
    grid = Grid.declared(replicas)
    inner = restart.connect_replica(world, grid, wait)
    return Division(model, optimizers, grid, GroupLink(world, grid), inner)


def find(model: Any, optimizers: list, replicas: Any, group: Any, wait: float) -> Division | None:
    """Returns None if this rank holds a whole model."""
    fsdp.refuse_wrappers(model, "DiLoCo")
    fsdp.reshard([model])
    model = companions.unwrapped(model)
    groups = [found for _, found in _dividing_groups(model)]
    is_declared = replicas is not None and (bool(groups) or Grid.layout_of(replicas).sharded)
    if not (is_declared or host_mesh.has_shape() or any(map(host_mesh.is_host_group, groups))):
        require_whole(model)
        return None
    if Group.of(group) != Group.of():
        raise ValueError("papilio: with a divided model, call DiLoCo() without `group`")
    if is_declared:
        return _declared(model, optimizers, replicas, wait)
    # With nothing but FSDP over the host, the ranks hold no copies and read different batches.
    only_fsdp = fsdp.has_units(model) and not (host_mesh.has_shape() or stages_of(model))
    grid = host_mesh.host_grid(is_declared=not only_fsdp)
    return Division(model, optimizers, grid, host_mesh.host_link(), [])
