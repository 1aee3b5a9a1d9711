"""Encodes the state at each step, without looking at each of its many tensors again.

The parameters, the buffers and the optimizers' tensors keep their memory from step to step. They
form the *bulk*, whose encoding is reused. The *rest* refers to it, so that both together have the
description of an ordinary ``Snapshot``.
"""

import collections
import functools
import json
from collections.abc import Callable, Mapping
from typing import Any

import torch

from papilio._state import dtensors, layouts, modules, tree
from papilio._state.parts import OptimizerPart
from papilio._state.replica import Replica
from papilio._state.snapshot import Snapshot

_PLAIN = (torch.Tensor, torch.nn.Parameter)


def _text(path: Any) -> str:
    """A path is the name of a part, or a pair of a path and a key."""
    return f"{_text(path[0])}.{path[1]}" if isinstance(path, tuple) else path


class _Search:
    """Finds the largest containers that hold only tensors of the bulk."""

    def __init__(self) -> None:
        self.found: list[tuple[Any, Any]] = []  # with their paths
        self.memory: list[tuple] = []  # it is equal for the same bulk

    def visit(self, node: Any, path: Any, takes_plain: bool) -> bool:
        kind, first = type(node), len(self.found)
        if kind in (dict, collections.OrderedDict, list, tuple):
            items = node.items() if isinstance(node, dict) else enumerate(node)
            visits = [self.visit(value, (path, key), takes_plain) for key, value in items]
            if not (visits and all(visits)):
                return False
        elif isinstance(node, torch.Tensor):
            values: Any = (
                node if takes_plain and kind in _PLAIN else getattr(node, "_local_tensor", None)
            )
            if type(values) not in _PLAIN or values.layout != torch.strided:
                return False
            self.memory.append((path, values.data_ptr(), values.shape))
        else:
            return False
        self.found[first:] = [(path, node)]
        return True


class Bulk(Snapshot):
    def _encode(self, encoder: tree.Encoder, state: Any) -> Any:
        return [encoder.encode(node, _text(path)) for path, node in state]

    @functools.cached_property
    def described(self) -> dict[str, Any]:
        return json.loads(self.description())


class _Encoder(tree.Encoder):
    def __init__(self, add: Callable[[torch.Tensor, str], int], known: Mapping[int, Any]) -> None:
        super().__init__(add)
        self._known = known

    def encode(self, node: Any, path: str = "") -> Any:
        return self._known.get(id(node)) or super().encode(node, path)


class Rest(Snapshot):
    """Its ``tensors`` follow those of the bulk."""

    def __init__(self, state: dict[str, Any], bulk: Bulk, known: Mapping[int, Any]) -> None:
        self.bulk = bulk
        self._known = known
        super().__init__(state, bulk.grid, bulk._owners)

    def _encode(self, encoder: tree.Encoder, state: Any) -> Any:
        first = len(self.bulk.tensors)
        return _Encoder(lambda *entry: first + self._add(*entry), self._known).encode(state)

    def description(self) -> bytes:
        bulk = self.bulk.described
        described = bulk.get("layouts", {})
        if self._sharded:
            described = layouts.describe(self.bulk._sharded + self._sharded)
        slots = bulk["tensors"] + self.slots()
        return json.dumps({"nodes": self.nodes, "tensors": slots, "layouts": described}).encode()


def _state_of(part: Any) -> Any:
    """Detaching a DTensor takes longer than all else that a snapshot does with it."""
    module = part.module if isinstance(part, modules.ModulePart) else part
    is_usual = getattr(type(module), "state_dict", None) is torch.nn.Module.state_dict
    return part.state_dict(keep_vars=True) if is_usual else part.state_dict()


class Encoding:
    def __init__(self, replica: Replica) -> None:
        self.is_steady = False  # the last two states had the same bulk
        self._replica = replica
        self._bulk: Bulk | None = None
        self._identity: tuple = ()
        self._memory: list[torch.Tensor] = []  # so that no other tensor gets these addresses

    def release(self) -> None:
        """It no longer keeps the script's tensors alive."""
        self._bulk, self._memory = None, []

    def encode(self, parts: Mapping[str, Any], **more: Any) -> Rest:
        replica, search = self._replica, _Search()
        state = {name: _state_of(part) for name, part in parts.items()}
        for name, part in parts.items():
            search.visit(state[name], name, isinstance(part, torch.nn.Module | OptimizerPart))
        identity = (search.memory, [path for path, _ in search.found])
        self.is_steady = identity == self._identity
        if self._bulk is None or not self.is_steady:
            self._bulk = Bulk(search.found, replica.grid, replica.owners())
            self._identity = identity
            self._memory = list(map(dtensors.local, self._bulk.tensors))
        pairs = zip(search.found, self._bulk.nodes, strict=True)
        return Rest(state | more, self._bulk, {id(node): known for (_, node), known in pairs})
