"""Encodes what ``state_dict()`` returns as JSON plus tensors, so that nothing is unpickled.

A node is a plain JSON value or a list ``[kind, ...]``. Objects are never created from a peer's
description: the decoder updates the object that its own state has at the same place. Dataclasses,
namespaces and enums are the exception, because they only hold data, and so are the tensor
subclasses that this process has registered with ``torch.serialization.add_safe_globals()``.
"""

import argparse
import collections
import copy
import dataclasses
import enum
import functools
import inspect
import logging
import pathlib
import sys
import types
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from papilio._state import dtensors, rng, subclasses

_SEQUENCES: dict[str, Any] = {
    kind.__name__: kind for kind in (torch.Size, list, tuple, set, frozenset, collections.deque)
}
_MAPPINGS: dict[str, Any] = {
    kind.__name__: kind for kind in (collections.Counter, collections.OrderedDict, dict)
}
# Each process has its own instances of these, and they are no training state.
_LOCAL = (
    type,
    functools.partial,
    types.ModuleType,
    logging.Logger,
    torch.optim.Optimizer,
    torch.utils.data.DataLoader,
    torch.utils.data.Dataset,
    dist.ProcessGroup,
)
_NAMESPACES = (argparse.Namespace, types.SimpleNamespace)
_MOST_NESTED_OBJECTS = 4


def is_stateful(thing: object) -> bool:
    return hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict")


def attributes_of(thing: object) -> dict[str, Any]:
    slots = (name for kind in type(thing).__mro__ for name in getattr(kind, "__slots__", ()))
    named = {n: getattr(thing, n) for n in slots if not n.startswith("__") and hasattr(thing, n)}
    return named | getattr(thing, "__dict__", {})


def _kind_of(node: object, kinds: dict[str, Any]) -> str | None:
    return next((name for name, kind in kinds.items() if isinstance(node, kind)), None)


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def as_tensor(data: bytes) -> torch.Tensor:
    return torch.from_numpy(np.frombuffer(data, np.uint8).copy())


class Encoder:
    """``add(tensor, path)`` takes each tensor and returns its number."""

    def __init__(self, add: Callable[[torch.Tensor, str], int]) -> None:
        self._add = add
        self._objects: list[int] = []  # those that are being encoded
        self.skipped: list[str] = []  # the values that cannot be transferred
        self.opaque: dict[str, str] = {}  # what such tensors are, by path
        self.objects: dict[str, Any] = {}  # the nodes that a decoder may be unable to create

    def encode(self, node: Any, path: str = "") -> Any:
        if isinstance(node, torch.Tensor):
            return self._encode_tensor(node, path)
        if isinstance(node, np.ndarray | np.generic) and node.dtype.kind not in "OV":
            shape = node.shape if isinstance(node, np.ndarray) else None
            return ["numpy", self._add(as_tensor(node.tobytes()), path), node.dtype.str, shape]
        if isinstance(node, enum.Enum):
            return ["enum", _name_of(type(node)), self.encode(node.value, path)]
        if node is None or isinstance(node, int | float | str):
            return node
        if isinstance(node, bytes | bytearray):
            return ["bytes", self._add(as_tensor(bytes(node)), path)]
        for kind in (pathlib.PurePath, torch.dtype, torch.device, complex):
            if isinstance(node, kind):
                return [kind.__name__, str(node)]
        below = f"{path}." if path else ""
        if name := _kind_of(node, _MAPPINGS):
            keys = sorted(node, key=lambda key: (0, key) if type(key) is int else (1, repr(key)))
            return [name, [[self.encode(k), self.encode(node[k], f"{below}{k}")] for k in keys]]
        if name := _kind_of(node, _SEQUENCES):
            items = sorted(node, key=repr) if isinstance(node, set | frozenset) else node
            encoded = [self.encode(item, f"{below}{i}") for i, item in enumerate(items)]
            return [name, encoded, getattr(node, "maxlen", None)]
        return self._encode_object(node, path)

    def _encode_tensor(self, node: torch.Tensor, path: str) -> Any:
        if node.is_sparse:
            return ["sparse", self.encode([node._indices(), node._values(), node.shape], path)]
        if subclasses.is_wrapper(node):
            inner, context = subclasses.flatten(node)
            parts = self.encode(inner, path), self.encode(context, f"{path}.context")
            self.objects[path] = [
                "subclass",
                _name_of(type(node)),
                *parts,
                node.shape,
                node.stride(),
            ]
            return self.objects[path]
        if what := subclasses.why_opaque(node):
            self.opaque[path] = what
            return ["opaque", f"{path} is {what}"]
        return ["tensor", self._add(node, path)]

    def _encode_object(self, node: Any, path: str) -> Any:
        if isinstance(node, _LOCAL) or inspect.isroutine(node) or id(node) in self._objects:
            return ["own"]
        if isinstance(node, rng.GENERATORS):
            self.objects[path] = ["generator", self.encode(rng.state_of(node), path)]
            return self.objects[path]
        has_state = is_stateful(node) or attributes_of(node) or isinstance(node, _NAMESPACES)
        if not has_state or hasattr(node, "fileno") or len(self._objects) == _MOST_NESTED_OBJECTS:
            self.skipped.append(f"{path} ({type(node).__name__})")
            return ["own"]
        self._objects.append(id(node))
        state = self.encode(node.state_dict() if is_stateful(node) else attributes_of(node), path)
        self._objects.pop()
        self.objects[path] = ["object", _name_of(type(node)), state]
        return self.objects[path]


def dtype_named(name: str) -> torch.dtype:
    dtype = vars(torch).get(name.removeprefix("torch."))
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"{name!r} is not a dtype")
    return dtype


def _data_class(name: str) -> Any:
    module, _, path = name.partition(":")
    kind: Any = sys.modules.get(module)
    for part in path.split("."):
        kind = getattr(kind, "__dict__", {}).get(part)
    if isinstance(kind, type) and (
        dataclasses.is_dataclass(kind) or issubclass(kind, (enum.Enum, *_NAMESPACES))
    ):
        return kind
    raise ValueError(
        f"the state holds a {path} that this process has not created; create it before "
        "attach() or DiLoCo()"
    )


def _wrapper_class(name: str, own: Any) -> tuple[Any, Any, Any]:
    """Returns the class, and the inner tensors and the context of ``own`` if that is one of it."""
    path = name.partition(":")[2]
    if type(own).__qualname__ == path and torch.is_tensor(own) and subclasses.is_wrapper(own):
        return type(own), *subclasses.flatten(own)
    for kind in subclasses.declared_safe():
        if _name_of(kind) == name:
            return kind, None, None
    raise ValueError(
        f"the state holds a {path}, but this process has none there and may not create one; call "
        f"torch.serialization.add_safe_globals([{path}]) before attach() or DiLoCo()"
    )


def decode(node: Any, own: Any, tensors: Sequence[torch.Tensor]) -> Any:
    """Rebuilds a value. ``own`` is what this process has at the same place, or None."""
    match node:
        case ["tensor", number]:
            if not isinstance(own, torch.Tensor) or subclasses.why_opaque(own):
                return tensors[number]
            in_place = own.numel() > 0 and dtensors.address(own) == dtensors.address(
                tensors[number]
            )
            return own if in_place else tensors[number].to(own.device)
        case ["subclass", name, inner, context, shape, stride]:
            kind, mine, my_context = _wrapper_class(name, own)
            parts = decode(inner, mine, tensors), decode(context, my_context, tensors)
            return kind.__tensor_unflatten__(*parts, torch.Size(shape), tuple(stride))
        case ["opaque", text]:
            raise ValueError(f"{text}, which cannot be transferred or saved")
        case ["sparse", parts]:
            return torch.sparse_coo_tensor(*decode(parts, None, tensors), check_invariants=True)
        case ["numpy", number, dtype, shape]:
            values = np.frombuffer(tensors[number].numpy(), dtype)
            return values[0] if shape is None else values.reshape(shape)
        case ["bytes", number]:
            return tensors[number].numpy().tobytes()
        case ["enum", name, value]:
            kind = type(own) if _name_of(type(own)) == name else _data_class(name)
            return {member.value: member for member in kind}[decode(value, None, tensors)]
        case ["PurePath", text]:
            return pathlib.Path(text)
        case ["dtype", text]:
            return dtype_named(text)
        case ["device", text]:
            return own if isinstance(own, torch.device) else torch.device(text)
        case ["complex", text]:
            return complex(text)
        case ["own"]:
            return own
        case ["generator", state]:
            if not isinstance(own, rng.GENERATORS):
                raise ValueError(
                    "the state holds a generator; create it before attach() or DiLoCo()"
                )
            rng.restore(own, decode(state, None, tensors))
            return own
        case ["object", name, state]:
            return _decode_object(name, state, own, tensors)
        case [name, pairs]:
            return _decode_mapping(
                pairs, own if isinstance(own, dict) else _MAPPINGS[name](), tensors
            )
        case [name, items, maxlen]:
            mine = dict(enumerate(own)) if _kind_of(own, _SEQUENCES) else {}
            decoded = [decode(item, mine.get(i), tensors) for i, item in enumerate(items)]
            if name == "deque":
                return collections.deque(decoded, maxlen)
            return own._make(decoded) if hasattr(own, "_make") else _SEQUENCES[name](decoded)
    return node


def _decode_mapping(pairs: list, own: dict, tensors: Sequence[torch.Tensor]) -> dict:
    nodes = {decode(key, None, tensors): value for key, value in pairs}
    result = copy.copy(own)  # keeps the type, the order of keys and a module's _metadata
    for key in own.keys() - nodes.keys():
        del result[key]
    for key, value in nodes.items():
        result[key] = decode(value, own.get(key), tensors)
    return result


def _decode_object(name: str, state: Any, own: Any, tensors: Sequence[torch.Tensor]) -> Any:
    if type(own).__qualname__ != name.partition(":")[2]:
        kind = _data_class(name)
        own = kind.__new__(kind)
    if is_stateful(own):
        own.load_state_dict(decode(state, own.state_dict(), tensors))
    else:
        for key, value in decode(state, attributes_of(own), tensors).items():
            object.__setattr__(own, key, value)  # also for frozen dataclasses
    return own
