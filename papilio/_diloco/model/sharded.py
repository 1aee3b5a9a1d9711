"""Presents the state of a sharded member as whole tensors, like that of any other member.

Transfers and checkpoints involve single ranks, and transfers run beside the training. They can
therefore neither gather shards nor call the model's ``state_dict()``, which reshards it.
"""

import contextlib
import copy
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist

from papilio._diloco.model.division import Division
from papilio._diloco.model.member_tensors import MemberTensors
from papilio._diloco.model.own_parameters import OwnParameters
from papilio._diloco.model.parameter_array import ParameterArray
from papilio._diloco.model.replica import OuterReplica
from papilio._state import dtensors, fsdp
from papilio._state.modules import ModulePart
from papilio._state.parts import OptimizerPart


class ShardedModel(ModulePart):
    """The state has None for the trained parameters, whose whole values are the outer weights."""

    def __init__(self, module: torch.nn.Module, tensors: MemberTensors) -> None:
        super().__init__(module)
        self._tensors = tensors
        frozen = [p for p in tensors.parameters if tensors.is_divided(p) and not p.requires_grad]
        self._frozen = OwnParameters(frozen, (), tensors)
        self._array = ParameterArray(frozen, shared=True)
        ends = itertools.accumulate(parameter.numel() for parameter in frozen)
        self.copies = {  # of the frozen parameters, by their ids
            id(p): self._array.at(slice(end - p.numel(), end), p).view(p.shape)
            for p, end in zip(frozen, ends, strict=True)
        }
        self.reshard()
        self.gather()

    def reshard(self) -> None:
        """All ranks of the member must call it, between two steps."""
        fsdp.reshard([self.module])
        self._state = self._tensors.state()

    def gather(self) -> None:
        """A collective of the member, which updates the copies."""
        for part in self._frozen.parts(gathers=True):
            whole, values = self._array.at(part.place, part.parameter), part.values.cpu()
            if not torch.equal(whole, values.reshape(-1)):
                whole.copy_(values.reshape(-1))
            self._array.share(part.place, part.parameter)

    def state_dict(self, *_: Any, **__: Any) -> Any:
        state = copy.copy(self._state)  # keeps the _metadata
        for key, value in self._state.items():
            if self._tensors.is_divided(value):
                state[key] = self.copies.get(id(value))
            elif torch.is_tensor(value):
                state[key] = value.detach()
        return state

    def load_state_dict(self, state: Any, *_: Any, **__: Any) -> Any:
        if different := state.keys() ^ self._state.keys():
            raise ValueError(f"the two models differ in {min(different)}")
        rest = copy.copy(state)
        for key, own in self._state.items():
            if self._tensors.is_divided(own):
                if (theirs := rest.pop(key)).shape != own.shape:
                    raise ValueError(f"{key} has the shape {list(theirs.shape)} in that state")
                if id(own) in self.copies:
                    self.copies[id(own)].copy_(theirs)
        self._tensors.load(rest)
        for part in self._frozen.parts():
            part.values.copy_(part.select(self._array.at(part.place, part.parameter)))
            self._array.share(part.place, part.parameter)


def _with_states(state: dict[str, Any], states: dict) -> dict[str, Any]:
    return state | {"optimizer": state["optimizer"] | {"state": states}}


class ShardedOptimizer(OptimizerPart):
    """The state lacks the values of the parameters, except while the job saves or resumes."""

    def __init__(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module) -> None:
        super().__init__(optimizer, model)
        self.whole: dict = {}  # those values, by the parameter's index

    def gather(self, keeps: bool) -> None:
        """A collective of the member."""
        for index, values in sorted(self._optimizer.state_dict()["state"].items()):
            for key, value in sorted(values.items()):
                whole = dtensors.full(value)
                if keeps:
                    self.whole.setdefault(index, dict.fromkeys(values))[key] = (
                        whole.cpu() if dtensors.is_sharded(value) else whole
                    )

    def state_dict(self) -> dict[str, Any]:
        return _with_states(super().state_dict(), self.whole)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.whole = state["optimizer"].get("state", {})
        super().load_state_dict(_with_states(state, {i: dict(v) for i, v in self.whole.items()}))


class ShardedReplica(OuterReplica):
    is_sharded = True
    tensors: MemberTensors

    def __init__(
        self,
        model: Any,
        optimizers: list,
        others: Sequence,
        local: Sequence,
        say: Callable[[str], None],
        division: Division,
    ) -> None:
        """Only the member's first rank writes checkpoints."""
        for thing in (*others, *local):
            parameters = thing.parameters() if isinstance(thing, torch.nn.Module) else ()
            if any(map(dtensors.is_sharded, parameters)) or fsdp.has_units(thing):
                raise ValueError(
                    f"papilio: DiLoCo supports only one sharded module, so do not pass the other "
                    f"{type(thing).__name__}, or do not shard it"
                )
        super().__init__(model, optimizers, others, local, say)
        self.division = division
        self.tensors = division.tensors
        self._is_first = division.link.ranks[0] == dist.get_rank()
        self._saves = False
        self.model_part = ShardedModel(self.model, self.tensors)
        self._sharded = [self._optimizer_part(optimizer) for optimizer in optimizers]
        self._optimizer_parts = dict(zip(self._optimizer_parts, self._sharded, strict=True))

    def _optimizer_part(self, optimizer: torch.optim.Optimizer) -> ShardedOptimizer:
        return ShardedOptimizer(optimizer, self.model)

    def _check_division(self) -> None:
        self.division.require_within_member()

    def variables(self) -> dict[str, Any]:
        return self.tensors.state()

    def between_steps(self) -> None:
        self.model_part.reshard()

    def capture_changes(self) -> None:
        self.model_part.gather()
        super().capture_changes()

    def _frozen(self) -> list[torch.Tensor]:
        return [self.model_part.copies.get(id(one), one) for one in super()._frozen()]

    def parts(self, runtime: bool = True) -> dict[str, Any]:
        if self._saves and not self._is_first:
            raise ValueError("it has only a shard of the optimizer")
        return super().parts(runtime)

    @contextlib.contextmanager
    def saving(self, writes: bool) -> Iterator[None]:
        self.between_steps()
        try:
            for optimizer in self._sharded if writes else ():
                optimizer.gather(keeps=self._is_first)
            self._saves = True
            yield
        finally:
            self._saves = False
            self.release_whole_state()

    def release_whole_state(self) -> None:
        for optimizer in self._sharded:
            optimizer.whole = {}
