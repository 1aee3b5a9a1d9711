"""Sets tensors aside in host memory, because a GPU may have no room for a second copy."""

import collections
import copy
import weakref
from collections.abc import Iterable
from typing import Any

import torch

from papilio._state import dtensors


def _is_plain(tensor: torch.Tensor) -> bool:
    return type(tensor) is torch.Tensor and tensor.layout == torch.strided


def _kind_of(tensor: torch.Tensor) -> tuple:
    return tensor.dtype, tensor.shape, tensor.stride()


class Parking:
    """Makes the copies. It reuses earlier ones, because new pages cost more than the copying."""

    def __init__(self, spare: Iterable[torch.Tensor] = ()) -> None:
        self.copies: list[torch.Tensor] = []
        self._spare: dict[tuple, list[torch.Tensor]] = collections.defaultdict(list)
        for tensor in filter(_is_plain, spare):
            self._spare[_kind_of(tensor)].append(tensor)

    def copy_of(self, tensor: torch.Tensor) -> torch.Tensor:
        local = dtensors.local(tensor).detach()
        spare = self._spare[_kind_of(local)] if _is_plain(local) else []
        self.copies.append(spare.pop().copy_(local) if spare else local.to("cpu", copy=True))
        return self.copies[-1]

    def park(self, value: Any) -> Any:
        """Returns a deep copy for ``restored()``."""
        if torch.is_tensor(value):
            return _Parked(value, self.copy_of(value))
        return _mapped(self.park, value)


class _Parked:
    def __init__(self, tensor: Any, values: torch.Tensor) -> None:
        self._values = values
        self._device = dtensors.local(tensor).device
        self._original = weakref.ref(tensor)
        self._layout = None
        if dtensors.is_sharded(tensor):
            placement = (tensor.device_mesh, tensor.placements)
            self._layout = (type(tensor), *placement, tensor.shape, tensor.stride())

    def restore(self) -> torch.Tensor:
        """Writes into the original tensor, if that is still there."""
        if (original := self._original()) is not None:
            local = dtensors.local(original).detach()
            fits = _is_plain(local) and local.device == self._device
            if fits and _kind_of(local) == _kind_of(self._values):
                local.copy_(self._values)
                return original
        tensor = self._values.to(self._device, copy=True)
        if self._layout is not None:
            kind, mesh, placements, shape, stride = self._layout
            tensor = kind.from_local(tensor, mesh, placements, shape=shape, stride=stride)
            tensor = tensor.to(self._device)  # it may have been offloaded
        self._original = weakref.ref(tensor)
        return tensor


def _mapped(function: Any, value: Any) -> Any:
    if type(value) is dict:
        return {key: function(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(function, value))
    return copy.deepcopy(value)


def restored(value: Any) -> Any:
    return value.restore() if isinstance(value, _Parked) else _mapped(restored, value)
