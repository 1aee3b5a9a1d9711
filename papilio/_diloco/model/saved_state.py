"""Sets a member's training aside while the script runs steps that must leave no trace."""

from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset

from papilio._diloco.model.parking import Parking
from papilio._diloco.model.repeatable import OptimizerStates
from papilio._diloco.model.replica import OuterReplica
from papilio._job.transfer import sharing
from papilio._state import companions, dtensors, rng, subclasses
from papilio._state.snapshot import unpack

_LARGE = 1 << 18  # elements of a frozen tensor


def _companions(replica: OuterReplica) -> dict[str, Any]:
    """The script's objects that a step may change, without the schedule and the data."""
    return replica.followers() | {
        name: thing
        for name, thing in replica.things.items()
        if name in replica.per_rank or isinstance(thing, torch.amp.GradScaler)
        if not (isinstance(thing, DataLoader | Dataset) or companions.is_scheduler(thing))
    }


class SavedState:
    """All that a step changes.

    The ranks of a host create and restore it together.
    """

    def __init__(self, replica: OuterReplica, spare: list[torch.Tensor]) -> None:
        """It takes the memory of ``spare``, which has the ``copies`` of an earlier one."""
        parking = Parking(spare)
        spare.clear()
        self.copies = parking.copies
        replica.between_steps()
        self._replica = replica
        buffers = sharing.buffers_of(replica, skipped=replica.followers()).values()
        self._tensors = [buffer.tensor for buffer in buffers]
        # A teacher has the shapes of its student. The base of an adapter is too large to copy.
        shapes = {parameter.shape for parameter in replica.weights.parameters}
        trained = set(map(id, replica.weights.parameters))
        self._base: list[torch.Tensor] = []
        for parameter in replica.parameters():
            local = dtensors.local(parameter)
            if id(parameter) in trained:
                self._tensors.append(parameter)
            elif local.is_floating_point() and not subclasses.is_wrapper(local):
                is_base = parameter.numel() > _LARGE and parameter.shape not in shapes
                (self._base if is_base else self._tensors).append(local.detach())
        self._base_digest = replica.snapshot({}, base=self._base).digest()
        self._values = list(map(parking.copy_of, self._tensors))
        self._optimizers = OptimizerStates(replica.optimizers, parking)
        self._companions = _companions(replica)
        self._packed = replica.snapshot(self._companions).pack()
        self._schedule = replica.schedule()
        self._modes = [(module, module.training) for module in replica.model.modules()]
        self._generators = rng.global_state()

    def restore(self) -> None:
        replica = self._replica
        replica.between_steps()
        replica.load(unpack(self._packed), self._companions, "this rank")
        self._optimizers.restore()
        replica.load_schedule(self._schedule)
        for tensor, values in zip(self._tensors, self._values, strict=True):
            dtensors.local(tensor).detach().copy_(values)
        for module, training in self._modes:
            module.training = training
        rng.restore_global(self._generators)
        if replica.snapshot({}, base=self._base).digest() != self._base_digest:
            replica.say_once(
                "the script has changed a large frozen parameter during a replay, which is NOT "
                "undone; make it a buffer, or change it only if job.counts is true"
            )
