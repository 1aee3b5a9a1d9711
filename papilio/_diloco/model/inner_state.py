"""Refuses an optimizer that divides its state among ranks that hold the same parameters.

A checkpoint has the optimizer of one rank, and a rank that returns to its DDP group copies that of
another. Both would replace one shard of such an optimizer with another.
"""

import collections
import json
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from papilio._backend.group.group import Group
from papilio._diloco.model.replica import OuterReplica
from papilio._job.transfer import per_rank
from papilio._state import dtensors
from papilio._state.parts import parameters_of


class InnerState:
    def __init__(self, replica: OuterReplica, was_member: bool) -> None:
        self._replica = replica
        # A rank that joins counts its steps differently, and the first members have been examined.
        self._steps_to_watch = per_rank.FIRST_STEPS if was_member else 0
        self._generation: int | None = None  # of the DDP group

    def on_step(self) -> None:
        """A collective of the member in the job's first steps. Raises ValueError."""
        if not self._steps_to_watch:
            return
        rows = self._gather()
        by_name: dict[str, dict[int, per_rank.Summary]] = collections.defaultdict(dict)
        for rank, row in rows.items():
            for name, fields in row["summaries"].items():
                by_name[name][rank] = per_rank.Summary(*fields)
        for name, summaries in by_name.items():
            if per_rank.differs_by_design(list(summaries.values()), were_averages_equal=True):
                raise ValueError(
                    f"papilio: DiLoCo refuses the optimizer of the ranks {sorted(summaries)}, "
                    f"because each has its own state for {name}, as with a sharded optimizer, and "
                    "the job would save or transfer only one of them. Use an optimizer whose state "
                    "is equal on these ranks, or let fully_shard() divide the model and that state"
                )
        has_state = all(row["has_state"] for row in rows.values())
        self._steps_to_watch = 0 if has_state else self._steps_to_watch - 1

    def _gather(self) -> dict[int, Any]:
        """Returns the rows by global rank, or nothing if there is nothing to compare."""
        replica = self._replica
        if replica.tensors is not None:  # such a member restarts as a whole, with new optimizers
            return replica.tensors.gather_json(self._describe()) if replica.has_checkpoints else {}
        if not replica.wrappers:
            return {}
        group = Group.of(replica.wrappers[0].process_group)
        if self._generation not in (None, group.generation):
            return {}
        self._generation = group.generation
        texts = group.gather_bytes(json.dumps(self._describe()).encode()).everyone
        return {row["rank"]: row for row in map(json.loads, texts.values())}

    def _describe(self) -> dict[str, Any]:
        replica = self._replica
        replica.between_steps()
        prefix = replica.tensors.prefix if replica.tensors else ""
        summaries = {
            prefix + name: per_rank.summarize(self._state_of([parameter]), self._whole(parameter))
            for name, parameter in replica.model.named_parameters()
        }
        if replica.tensors is None:
            in_model = set(map(id, replica.model.parameters()))
            updated = (p for optimizer in replica.optimizers for p in parameters_of(optimizer))
            state = self._state_of([p for p in updated if id(p) not in in_model])
            summaries["tensors outside the model"] = per_rank.summarize(state, [])
        has_state = any(optimizer.state for optimizer in replica.optimizers)
        return {
            "rank": torch.distributed.get_rank(),
            "summaries": summaries,
            "has_state": has_state,
        }

    @staticmethod
    def _whole(parameter: torch.Tensor) -> list[torch.Tensor]:
        return [] if dtensors.is_sharded(parameter) else [parameter]

    def _state_of(self, parameters: list[torch.Tensor]) -> dict[str, torch.Tensor]:
        """Leaves out DTensors, whose shards a checkpoint gathers."""
        states = [opt.state.get(p) for opt in self._replica.optimizers for p in parameters]
        return {
            str(index): tensor
            for index, tensor in enumerate(tree_leaves(states))
            if isinstance(tensor, torch.Tensor) and tensor.dim() and not dtensors.is_sharded(tensor)
        }
