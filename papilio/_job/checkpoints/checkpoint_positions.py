"""Decides what each position of a replica must save by itself, and describes the positions."""

import json
import math
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import torch

from papilio._backend.group.grid import Grid
from papilio._state import checksum, dtensors
from papilio._state.replica import Replica
from papilio._state.snapshot import Received, Snapshot


class Summary(NamedTuple):
    """What the ranks of a replica compare before they save. The dicts are by path."""

    position: int
    values: str  # the state without its tensors
    kinds: dict[str, Any]  # of the tensors: their dtypes, full shapes and placements
    contents: dict[str, tuple[str, float]]  # which shard the rank holds, and its checksum
    estimates: set[str]  # tensors for which another position's values are a usable substitute
    has_boxes: bool  # torch.distributed.checkpoint can store all shards


class Plan(NamedTuple):
    whole: bool = True  # the replica saves one state with full tensors, which suits any sharding
    by_position: bool = False  # each position saves its state in a subfolder
    different: Collection[str] = ()  # with both, the only tensors that the subfolders need
    copies: Collection[str] = ()  # tensors whose shard a lower position adds to the whole state


_ONLY_BY_POSITION = Plan(whole=False, by_position=True)


def _splits(tensor: Any) -> list[tuple[str, int, int]]:
    """The placement, the size and this rank's index of each mesh dimension that divides it."""
    if not dtensors.is_sharded(tensor):
        return []
    mesh = tensor.device_mesh
    dimensions = zip(tensor.placements, mesh.shape, mesh.get_coordinate(), strict=True)
    return [
        (str(placement), size, index)
        for placement, size, index in dimensions
        if size > 1 and not placement.is_replicate()
    ]


def _shard_name(tensor: torch.Tensor) -> str:
    """It does not depend on the number of replicas."""
    parts = (f"{placement} {index + 1}/{size}" for placement, size, index in _splits(tensor))
    return ", ".join(parts) or "whole"


def _checksum_of_copy(tensor: torch.Tensor, width: int) -> int | torch.Tensor:
    """A shard that no other position holds is compared with nothing."""
    if math.prod(size for _, size, _ in _splits(tensor)) == width:
        return 0
    return checksum.pending_checksum([tensor])


def _estimates(replica: Replica, state: Snapshot, is_declared: bool) -> set[str]:
    """Running statistics differ only because the ranks see different data. Without a declared
    grid, all ranks run the same model, so this holds for all buffers and scalars."""
    things = (replica.model, *replica.things.values())
    roots = [thing for thing in things if isinstance(thing, torch.nn.Module)]
    addresses = {
        dtensors.address(buffer)
        for root in roots
        for module in root.modules()
        if not is_declared or getattr(module, "track_running_stats", False)
        for buffer in module.buffers(recurse=False)
    }
    return {
        paths[0]
        for tensor, paths in zip(state.tensors, state.paths, strict=True)
        if dtensors.address(tensor) in addresses or not (is_declared or tensor.dim())
        if not dtensors.is_sharded(tensor)
    }


def summarize(replica: Replica, grid: Grid) -> Summary:
    parts = replica.parts(runtime=False)
    del parts["position"]  # the job keeps it equal
    state = replica.snapshot(parts)
    sums = checksum.read([_checksum_of_copy(tensor, len(grid.replica)) for tensor in state.tensors])
    kinds = {}
    contents = {}
    for tensor, paths, total in zip(state.tensors, state.paths, sums, strict=True):
        placements = [(placement, size) for placement, size, _ in _splits(tensor)]
        kinds[paths[0]] = (paths, str(tensor.dtype), tuple(tensor.shape), placements)
        contents[paths[0]] = (_shard_name(tensor), total)
    estimates = _estimates(replica, state, grid.is_declared)
    has_boxes = all(map(dtensors.is_box, state.tensors))
    return Summary(grid.position, json.dumps(state.nodes), kinds, contents, estimates, has_boxes)


def plan(summaries: Sequence[Summary], is_declared: bool, position: int) -> Plan:
    """Takes the summaries of all positions, and returns the plan of one.

    Names and placements cannot tell a copy from a plain shard or from another pipeline stage, so
    the ranks that claim to hold the same part of a tensor must also have the same bytes.
    """
    first = summaries[0]
    if not all(summary.has_boxes and summary.kinds == first.kinds for summary in summaries):
        return _ONLY_BY_POSITION
    different = set()
    for path in first.kinds:
        contents = {summary.contents[path] for summary in summaries}
        if len(contents) > len({shard for shard, _ in contents}):
            different.add(path)
    values_differ = any(summary.values != first.values for summary in summaries)
    only_estimates = all(different <= summary.estimates for summary in summaries)
    if not only_estimates or (values_differ and is_declared):
        return _ONLY_BY_POSITION
    own = next(summary for summary in summaries if summary.position == position)
    lower = [summary for summary in summaries if summary.position < position]
    copies = {
        path
        for path, (shard, _) in own.contents.items()
        if any(summary.contents[path][0] == shard for summary in lower)
    }
    return Plan(True, bool(different) or values_differ, different, copies)


def describe(state: Snapshot | Received, grid: Grid) -> dict[str, str]:
    """What must be equal where a position's state is loaded again."""
    found = {
        f"the part of {paths[0]}": _shard_name(tensor)
        for tensor, paths in zip(state.tensors, state.paths, strict=True)
    }
    return found | {"the place in the mesh": grid.place} if grid.place else found
