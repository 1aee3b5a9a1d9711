"""Follows the substitute for an absent rank's data through the script's tensor operations.

A script may log a gather's result or train on it, and only the flow of the data tells which. The
result therefore changes its class to ``Tainted``, as does each tensor that is computed from it.
A job without absent ranks has no such tensors. Python numbers and NumPy arrays are not followed.
"""

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from papilio._state import dtensors

_AS_PLAIN = {"__format__", "__repr__", "__reduce_ex__", "__deepcopy__"}  # they test the class
_READ_ONLY_FIRST = {"to", "type_as", "view_as", "reshape_as", "expand_as"}
_OVERWRITE = {"copy_", "zero_", "fill_"}
_ASSIGN = {"__setitem__", "__set__", "__iand__", "__ior__", "__ixor__"}
_BACKWARD = (torch.Tensor.backward, torch.autograd.backward, torch.autograd.grad)

_tensors: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()
# A parameter keeps its class, and a script may write to it through an alias such as `.data`.
_storages: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()


class Tainted(torch.Tensor):
    backward_passes = 0  # that have depended on such a tensor

    @classmethod
    def __torch_function__(
        cls, function: Callable, types: Any, args: tuple = (), kwargs: dict | None = None
    ) -> Any:
        return _run(function, args, kwargs or {})


def tensors_in(tree: Any) -> list[torch.Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, torch.Tensor)]


def _count_backward(_gradient: Any = None) -> None:
    Tainted.backward_passes += 1


def _storage(tensor: torch.Tensor) -> torch.UntypedStorage | None:
    tensor = dtensors.local(tensor)
    return tensor.untyped_storage() if torch._C._has_storage(tensor) else None


def _sources(name: str, args: tuple, kwargs: dict) -> Any:
    """The arguments whose values, and not only shapes or dtypes, determine the result."""
    if name in _READ_ONLY_FIRST:
        return args[:1]
    if name in _OVERWRITE or name.startswith("new_") or name.endswith("_like"):
        return args[1:]
    return args, [value for key, value in kwargs.items() if key != "out"]


@torch._disable_dynamo  # unlike torch.compiler.disable, it imports the compiler only when called
def _run(function: Callable, args: tuple, kwargs: dict) -> Any:
    name = getattr(function, "__name__", "").removesuffix(".default")
    with torch._C.DisableTorchFunctionSubclass():
        if name in _AS_PLAIN:
            alias = args[0].detach().requires_grad_(args[0].requires_grad)
            return function(alias, *args[1:], **kwargs)
        if name == "_wrap_tensor_autograd":  # a functional collective's wrapper would hide it
            function = torch.ops._c10d_functional.wait_tensor
        if function in _BACKWARD:
            _count_backward()
        is_tainted = any(map(holds, tensors_in(_sources(name, args, kwargs))))
        result = function(*args, **kwargs)
        is_in_place = name in _ASSIGN or (name.endswith("_") and not name.endswith("__"))
        if is_tainted:
            for tensor in tensors_in([args[:1] if is_in_place else (), kwargs.get("out")]):
                add(tensor)
            for tensor in tensors_in(result):
                _mark(tensor)
        elif name in _OVERWRITE:
            remove(args[0])
        return result


def _mark(tensor: torch.Tensor) -> None:
    if type(tensor) is torch.Tensor:
        tensor.__class__ = Tainted
        _tensors[id(tensor)] = tensor
    if tensor.grad_fn is not None:  # a custom kernel may lose the class on the way to the loss
        tensor.register_hook(_count_backward)


def add(tensor: torch.Tensor) -> None:
    """Call it when a substitute has been written into the tensor's memory."""
    _mark(tensor)
    if tensor._base is not None:
        _mark(tensor._base)
    if (storage := _storage(tensor)) is not None:
        _storages.add(storage)


def remove(*tensors: torch.Tensor) -> None:
    """Call it when other data has replaced all values of these disjoint tensors."""
    with torch._C.DisableTorchFunctionSubclass():
        written: dict[torch.UntypedStorage, int] = {}
        for tensor in tensors:
            clean = [tensor]
            if (storage := _storage(tensor)) is not None:
                written[storage] = written.get(storage, 0) + tensor.nbytes
                if written[storage] >= storage.nbytes():
                    _storages.discard(storage)
                    clean += tensors_in(tensor._base)
            for alias in clean:
                if _tensors.pop(id(alias), None) is not None:
                    alias.__class__ = torch.Tensor


def clear() -> None:
    remove(*_tensors.values())
    _storages.clear()


def exists() -> bool:
    return bool(_tensors or _storages)


def holds(tensor: torch.Tensor) -> bool:
    return type(tensor) is Tainted or _storage(tensor) in _storages


def plain(tensor: torch.Tensor) -> torch.Tensor:
    """Returns an alias that is not followed, for transfers and checkpoints."""
    if type(tensor) is not Tainted:
        return tensor
    with torch._C.DisableTorchFunctionSubclass():
        return tensor.detach()
