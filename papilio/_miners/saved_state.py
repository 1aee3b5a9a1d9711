"""Sets a validator's own training aside while its model replays the work of a miner."""

import copy
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from papilio._diloco.replica import OuterReplica
from papilio._miners.similarity import Block
from papilio._replication import sharing
from papilio._state import dtensors
from papilio._state.snapshot import unpack


class _Parked(NamedTuple):
    """A tensor in host memory, because a GPU may have no room for a second optimizer."""

    values: torch.Tensor
    device: torch.device
    layout: Any  # of a DTensor

    def restore(self) -> torch.Tensor:
        values = self.values.to(self.device, copy=True)
        if self.layout is None:
            return values
        kind, mesh, placements, shape, stride = self.layout
        tensor = kind.from_local(values, mesh, placements, shape=shape, stride=stride)
        return tensor.to(self.device)  # it may have been offloaded


def _park(value: Any) -> Any:
    if torch.is_tensor(value):
        local, layout = dtensors.local(value).detach(), None
        if dtensors.is_sharded(value):
            layout = (type(value), value.device_mesh, value.placements, value.shape, value.stride())
        return _Parked(local.to("cpu", copy=True), local.device, layout)
    if type(value) is dict:
        return {key: _park(one) for key, one in value.items()}
    return type(value)(map(_park, value)) if type(value) in (list, tuple) else copy.deepcopy(value)


def _restore(value: Any) -> Any:
    if isinstance(value, _Parked):
        return value.restore()
    if type(value) is dict:
        return {key: _restore(one) for key, one in value.items()}
    return (
        type(value)(map(_restore, value)) if type(value) in (list, tuple) else copy.deepcopy(value)
    )


class SavedState:
    """All that a step changes, except for the schedule, which replayed steps advance too.

    The ranks of a host create and restore it together.
    """

    def __init__(self, replica: OuterReplica) -> None:
        replica.between_steps()
        self._replica = replica
        buffers = sharing.buffers_of(replica, skipped=replica.followers()).values()
        self._tensors = [*replica.weights.own.held(), *(one.tensor for one in buffers)]
        self._values = [dtensors.local(one).detach().to("cpu", copy=True) for one in self._tensors]
        self._states = [
            {key: _park(one) for key, one in o.state.items()} for o in replica.optimizers
        ]
        self._followers = replica.snapshot(replica.followers()).pack()
        self._modes = [(module, module.training) for module in replica.model.modules()]

    def restore_optimizers(self) -> None:
        for optimizer, state in zip(self._replica.optimizers, self._states, strict=True):
            optimizer.state.clear()
            optimizer.state.update({key: _restore(one) for key, one in state.items()})

    def restore(self) -> None:
        replica = self._replica
        replica.between_steps()
        replica.load(unpack(self._followers), replica.followers(), "this rank")
        self.restore_optimizers()
        for tensor, values in zip(self._tensors, self._values, strict=True):
            dtensors.local(tensor).detach().copy_(values)
        for module, training in self._modes:
            module.training = training


def write(replica: OuterReplica, flat: torch.Tensor, adds: bool) -> None:
    """Sets the parameters to these values, or adds them."""
    replica.between_steps()
    own = replica.weights.own
    own.find_masters()
    for part in own.parts():
        values = part.select(flat[part.place]).to(part.values.device)
        part.values.add_(values) if adds else part.values.copy_(values)
    own.update_masters()


def read(replica: OuterReplica, blocks: Sequence[Block]) -> list[torch.Tensor]:
    """A collective of the ranks that share sharded parameters."""
    replica.between_steps()
    found = [torch.empty(one.rows * one.columns, dtype=torch.float64) for one in blocks]
    for part in replica.weights.own.parts(gathers=True):
        for block, values in zip(blocks, found, strict=True):
            low, high = max(block.start, part.place.start), min(block.place.stop, part.place.stop)
            if low < high:
                theirs = part.values.reshape(-1)[low - part.place.start : high - part.place.start]
                values[low - block.start : high - block.start] = theirs.cpu()
    return found
