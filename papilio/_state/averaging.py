"""Over which ranks DDP or FSDP averages the gradient of each parameter."""

from collections.abc import Iterator

import torch.distributed as dist

from papilio import _torch_compat
from papilio._state import dtensors, fsdp, roles
from papilio._state.replica import Replica


def _ranks_by_parameter(replica: Replica) -> dict[int, list[int]]:
    found: dict[int, list[int]] = {}
    for wrapper in replica.wrappers:
        ranks = dist.get_process_group_ranks(wrapper.process_group)
        for name, parameter in wrapper.module.named_parameters():
            if name not in wrapper.parameters_to_ignore:
                found[dtensors.address(parameter)] = ranks
    units = (module for module in replica.model.modules() if isinstance(module, fsdp.classes()))
    for unit in units:
        for group in _torch_compat.fsdp_parameter_groups(unit):
            ranks = group.mesh_info.mesh.mesh.flatten().tolist()
            for parameter in group.fsdp_params:
                found[dtensors.address(parameter.sharded_param)] = ranks
    return found


def averaged_over(replica: Replica) -> Iterator[tuple[str, list[int]]]:
    """Yields the names of the model's trained parameters, each with those global ranks.

    All ranks of a replica must call it together, because it reshards the model.
    """
    replica.reshard()
    found = _ranks_by_parameter(replica)
    for name, parameter in replica.model.named_parameters():
        if parameter.requires_grad and dtensors.local(parameter).numel():
            yield name, found.get(dtensors.address(parameter), [dist.get_rank()])


def role_of(replica: Replica) -> str:
    """Describes which part of the model and of each batch this rank holds."""
    if (grid := replica.model_grid) is None:
        return ""
    ranks = set(grid.replica)
    for _, averaged in averaged_over(replica):
        ranks &= set(averaged)
    context = roles.context_dimensions(replica.model)
    return roles.describe(grid.replica, ranks, grid.place, context)
