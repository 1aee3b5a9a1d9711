"""Adapters that give each kind of training state ``state_dict()`` and ``load_state_dict()``."""

import numbers
from typing import Any

import torch

from papilio._state import dtensors, rng


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


class OptimizerPart:
    """An optimizer, its parameter groups, and the tensors it updates outside of the model."""

    loads_by_index = True

    def __init__(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module) -> None:
        self._optimizer = optimizer
        self._model = model

    def parameters(self) -> list[torch.Tensor]:
        return parameters_of(self._optimizer)

    def state_dict(self) -> dict[str, Any]:
        names = {id(parameter): name for name, parameter in self._model.named_parameters()}
        parameters = parameters_of(self._optimizer)
        state = {
            "optimizer": self._optimizer.state_dict(),
            "groups": [
                [names.get(id(p)) for p in g["params"]] for g in self._optimizer.param_groups
            ],
            "outside": {i: p for i, p in enumerate(parameters) if id(p) not in names},
            "trained": [parameter.requires_grad for parameter in parameters],
        }
        unsharded = [
            [index, key]
            for index, parameter in enumerate(parameters)
            if dtensors.is_sharded(parameter)
            for key, value in self._optimizer.state.get(parameter, {}).items()
            if dtensors.is_whole_for(value, parameter)
        ]
        # Such state, as Muon's may be, must not be sharded like that of a job without sharding.
        return state | {"unsharded": unsharded} if unsharded else state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        optimizer, named = self._optimizer, dict(self._model.named_parameters())
        del optimizer.param_groups[len(state["groups"]) :]
        for names in state["groups"][len(optimizer.param_groups) :]:
            if not set(names) <= named.keys():
                raise ValueError(
                    "a parameter group was added later with tensors that the model does not hold; "
                    "add the group before attach() or DiLoCo()"
                )
            optimizer.add_param_group({"params": [named[name] for name in names]})
        for index, parameter in enumerate(parameters_of(optimizer)):
            values = state["optimizer"].get("state", {}).get(index, {})
            for key, value in values.items():
                if [index, key] not in state.get("unsharded", ()):
                    values[key] = dtensors.shard_like(value, parameter)
        optimizer.load_state_dict(state["optimizer"])
        for index, parameter in enumerate(parameters_of(optimizer)):
            parameter.requires_grad_(state["trained"][index])
            if index in state["outside"]:
                parameter.data.copy_(state["outside"][index])
            # torch casts all state to the parameter's dtype, which would round master weights.
            for key, value in state["optimizer"].get("state", {}).get(index, {}).items():
                loaded = optimizer.state[parameter].get(key)
                if (
                    torch.is_tensor(value)
                    and torch.is_tensor(loaded)
                    and loaded.dtype != value.dtype
                ):
                    optimizer.state[parameter][key] = value.to(loaded.device)


class SharedOptimizerPart(OptimizerPart):
    """What the ranks share of an optimizer whose state is per-rank: its hyperparameters, and the
    tensors that it updates outside of the model."""

    def state_dict(self) -> dict[str, Any]:
        groups = [
            {key: value for key, value in group.items() if isinstance(value, numbers.Real | tuple)}
            for group in self._optimizer.param_groups
        ]
        return {"hyperparameters": groups, "outside": super().state_dict()["outside"]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # A checkpoint may stem from a run in which the whole optimizer was shared.
        if "hyperparameters" not in state:
            return super().load_state_dict(state)
        for group, values in zip(
            self._optimizer.param_groups, state["hyperparameters"], strict=True
        ):
            group.update(values)
        parameters = self.parameters()
        for index, tensor in state["outside"].items():
            parameters[index].data.copy_(tensor)


class GeneratorPart:
    def __init__(self, generator: Any) -> None:
        self._generator = generator

    def state_dict(self) -> Any:
        return rng.state_of(self._generator)

    def load_state_dict(self, state: Any) -> None:
        rng.restore(self._generator, state)
