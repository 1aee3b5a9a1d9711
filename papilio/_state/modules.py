"""The state of modules, including quantized layers that cannot load their own state dict.

Such a layer keeps its scales beside its parameters and buffers. It writes most of them into its
state dict under extra keys, and leaves the rest in attributes of its frozen weight.
"""

import copy
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.nn import Module

from papilio._state import dtensors, subclasses
from papilio._state.checksum import bytes_of

_DEPTH = 3  # of the objects in a weight's attributes


def _extras(module: Module, state: dict[str, Any]) -> dict[str, torch.Tensor]:
    """The tensors in a state dict with ``keep_vars`` for which torch has no way to load them."""
    registered = {id(tensor) for tensor in (*module.parameters(), *module.buffers())}
    return {
        key: value
        for key, value in state.items()
        if torch.is_tensor(value) and id(value) not in registered and "_extra_state" not in key
    }


def _is_quantized(parameter: torch.Tensor) -> bool:
    if parameter.requires_grad or dtensors.is_sharded(parameter):
        return False
    if type(parameter) is torch.nn.Parameter:
        return not parameter.is_floating_point()
    return not subclasses.is_wrapper(parameter)


def quantized(model: Module) -> list[torch.Tensor]:
    """The frozen weights that may have scales. A wrapper holds its scales itself."""
    return [parameter for parameter in model.parameters() if _is_quantized(parameter)]


def _written_by(layer: Module) -> dict[str, torch.Tensor]:
    state: dict[str, Any] = {}
    layer._save_to_state_dict(state, "", True)
    return _extras(layer, state)


def _in_attributes(thing: object, path: str, depth: int) -> Iterator[tuple[str, torch.Tensor]]:
    for name, value in sorted(getattr(thing, "__dict__", {}).items()):
        if torch.is_tensor(value):
            yield f"{path}.{name}", value
        elif depth > 1 and not callable(value):  # a weight may refer to its layer
            yield from _in_attributes(value, f"{path}.{name}", depth - 1)


def _scales_by_layer(model: Module) -> Iterator[tuple[str, dict, dict]]:
    """Yields each quantized layer's prefix, and its scales in its state dict and outside of it."""
    if not quantized(model):
        return
    for name, layer in model.named_modules():
        weights = {n: p for n, p in layer.named_parameters(recurse=False) if _is_quantized(p)}
        if not (weights and (first := _written_by(layer))):
            continue
        # A tensor that each call computes anew is not where the layer keeps its values.
        addresses = {tensor.data_ptr() for tensor in (*first.values(), *weights.values())}
        written = {k: t for k, t in _written_by(layer).items() if t.data_ptr() in addresses}
        hidden = {
            path: tensor
            for key, weight in weights.items()
            for path, tensor in _in_attributes(weight, key, _DEPTH)
            if tensor.data_ptr() not in addresses
        }
        yield f"{name}." if name else "", written, hidden


def scales(model: Module) -> dict[str, torch.Tensor]:
    """The tensors that give the quantized weights their meaning, and must be compared with them."""
    return {
        prefix + key: tensor
        for prefix, written, hidden in _scales_by_layer(model)
        for key, tensor in (written | hidden).items()
    }


def _are_equal(own: torch.Tensor, theirs: torch.Tensor) -> bool:
    alike = (own.dtype, own.shape) == (theirs.dtype, theirs.shape)
    return alike and torch.equal(bytes_of(own.detach()), bytes_of(theirs.to(own.device)))


def _require_same_quantization(module: Module, state: dict[str, Any]) -> None:
    """torch would copy a weight of the right shape, whatever its numbers stand for."""
    frozen = {name: p for name, p in module.named_parameters() if not p.requires_grad}
    different = {
        name
        for name, own in frozen.items()
        if name in state and subclasses.is_wrapper(own) != subclasses.is_wrapper(state[name])
    }
    if scales(module):
        different |= module.state_dict().keys() ^ state.keys()
    if different:
        raise ValueError(
            f"the two models differ in {min(different)}; build the same layers, with the same "
            "quantization"
        )


def load(module: Module, state: dict[str, Any]) -> None:
    """If the module rejects the extra keys that it writes itself, their tensors are overwritten."""
    _require_same_quantization(module, state)
    try:
        module.load_state_dict(state)
        return
    except RuntimeError:
        own = module.state_dict(keep_vars=True)
        if not (extras := _extras(module, own)) or own.keys() != state.keys():
            raise
    rest = copy.copy(state)  # keeps the _metadata
    for key, tensor in extras.items():
        theirs = rest.pop(key)
        if (tensor.dtype, tensor.shape) == (theirs.dtype, theirs.shape):
            tensor.detach().copy_(theirs)
    module.load_state_dict(rest, strict=False)
    loaded = module.state_dict()
    for key in extras:
        if not _are_equal(loaded[key], state[key]):
            raise ValueError(
                f"{key} has other values here, and its layer cannot load them; build the layer "
                "from the same weights, with the same quantization"
            )


# The parts are modules themselves, because a job treats modules differently from its other state.


class ModulePart(Module):
    def __init__(self, module: Module) -> None:
        super().__init__()
        self.module = module

    def state_dict(self, *arguments: Any, **named: Any) -> Any:
        return self.module.state_dict(*arguments, **named)

    def load_state_dict(self, state: Any, *_: Any, **__: Any) -> Any:
        load(self.module, state)


class HiddenScales(Module):
    """The scales that the state dicts of these modules lack. Load them before the modules."""

    def __init__(self, modules: Iterable[tuple[str, Module]]) -> None:
        super().__init__()
        self._models = list(modules)

    def state_dict(self, *_: Any, **__: Any) -> Any:
        return {
            f"{name}.{prefix}{key}": tensor
            for name, model in self._models
            for prefix, _, hidden in _scales_by_layer(model)
            for key, tensor in hidden.items()
        }

    def load_state_dict(self, state: Any, *_: Any, **__: Any) -> Any:
        """Scales that do not fit belong to another quantization, which ``load()`` then refuses."""
        for key, tensor in self.state_dict().items():
            if key in state and tensor.shape == state[key].shape:
                tensor.detach().copy_(state[key])
