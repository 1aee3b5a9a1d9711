"""This member's own parameters, wherever they are, as parts of one flat array."""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch

from papilio._diloco.model.member_tensors import MemberTensors
from papilio._state import dtensors, subclasses

# Both bound the temporary memory, in elements. The second is for copies to and from a GPU.
_SLICE, _PART = 1 << 18, 1 << 22


class Part(NamedTuple):
    """Some rows of a parameter."""

    values: torch.Tensor  # those that this rank holds
    place: slice  # of the whole rows
    shape: torch.Size  # of the whole rows
    held: tuple[slice, ...]  # selects the values from the whole rows
    parameter: torch.Tensor

    def select(self, flat: torch.Tensor) -> torch.Tensor:
        """Views this rank's values in a flat array that has only the elements of ``place``."""
        return flat.view(self.shape)[self.held]


def _is_copy(value: Any, parameter: torch.Tensor) -> bool:
    """A parameter with few different values might equal a moment by chance."""
    if not isinstance(value, torch.Tensor) or value.is_sparse or value.shape != parameter.shape:
        return False
    value, parameter = dtensors.local(value), dtensors.local(parameter)
    if subclasses.is_wrapper(value):  # a quantized moment only appears to have a wide dtype
        return False
    if value.element_size() <= parameter.element_size():  # an average or an initial value
        return False
    pairs = ((value.flatten()[:16], parameter.flatten()[:16]), (value, parameter))
    return all(torch.equal(a.to(b), b) for a, b in pairs) and len(pairs[0][1].unique()) > 8


class OwnParameters:
    def __init__(
        self,
        parameters: list[torch.Tensor],
        optimizers: Sequence,
        member: MemberTensors | None = None,
    ) -> None:
        """``member`` is None if this rank holds the whole model."""
        self._member = member
        self._parameters = parameters
        self._optimizers = optimizers
        self.master_keys: set = set()  # under which their states hold copies of the parameters

    def _gather(self, compares: bool) -> Iterator[torch.Tensor]:
        member = self._member
        different: list[str] = []
        for parameter in self._parameters:
            yield member.gather(parameter, different) if member else parameter.detach()
        if member and compares and member.grid.is_declared:
            member.require_no_differences(different)

    def held(self) -> list[torch.Tensor]:
        """The parameters without the placeholders for those of other stages."""
        return [parameter for parameter in self._parameters if not self._is_absent(parameter)]

    def _is_absent(self, parameter: torch.Tensor) -> bool:
        return self._member is not None and self._member.is_absent(parameter)

    def parts(self, gathers: bool = False, compares: bool = False) -> Iterator[Part]:
        """With ``gathers``, it is a collective of the member, and each part has all of its values.

        If it also ``compares``, it raises ValueError at the end unless all copies are equal.
        """
        start = 0
        wholes = self._gather(compares) if gathers else (p.detach() for p in self._parameters)
        for whole, parameter in zip(wholes, self._parameters, strict=True):
            own, (rows, *others) = torch.atleast_1d(dtensors.local(whole)), dtensors.held(whole)
            if not gathers and self._is_absent(parameter):
                own = own.new_empty(0, *own.shape[1:])
                rows = slice(0, 0)
            length, *rest = whole.shape or (1,)
            count = max(1, (_PART if own.is_cuda else _SLICE) * length // max(1, whole.numel()))
            for first in range(0, length, count):
                shape = torch.Size([min(count, length - first), *rest])
                low, high = (min(max(x - first, 0), shape[0]) for x in (rows.start, rows.stop))
                at = max(first + low - rows.start, 0)
                values = own if high - low == len(own) else own[at : at + high - low]
                place = slice(start, start := start + shape.numel())
                yield Part(values, place, shape, (slice(low, high), *others), parameter)

    def find_masters(self) -> None:
        for parameter, key, value in self._optimizer_states():
            if key not in self.master_keys and _is_copy(value, parameter.detach()):
                self.master_keys.add(key)

    def update_masters(self) -> None:
        """Master weights in an optimizer's state follow, or its next step would undo a change."""
        for parameter, key, value in self._optimizer_states():
            if key in self.master_keys and torch.is_tensor(value):
                dtensors.local(value).detach().copy_(dtensors.local(parameter).detach())

    def _optimizer_states(self) -> Iterator[tuple[torch.Tensor, object, Any]]:
        for parameter, optimizer in itertools.product(self._parameters, self._optimizers):
            for key, value in optimizer.state.get(parameter, {}).items():
                yield parameter, key, value
