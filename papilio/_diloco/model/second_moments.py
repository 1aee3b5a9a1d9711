"""Finds the state by which adaptive optimizers scale each weight's steps, in any encoding."""

from collections.abc import Iterator
from typing import Any, Protocol

import torch

from papilio._state import dtensors

_OF_ADAFACTOR = ("row_var", "col_var", "variance", "exp_avg_sq_row", "exp_avg_sq_col")
_KEYS = ("exp_avg_sq", "square_avg", *_OF_ADAFACTOR, "sum", "exp_inf")  # also Adagrad and Adamax
_BLOCKS_AT_ONCE = 1 << 14  # users of 8-bit state have no room for a decoded copy


class Moments(Protocol):
    def mean(self) -> torch.Tensor: ...
    def add(self, amount: torch.Tensor | float) -> None: ...


class _Plain:
    """Also a quantized subclass of Tensor that encodes in ``copy_()``."""

    def __init__(self, tensor: torch.Tensor, are_roots: bool) -> None:
        self._tensor = tensor
        self._are_roots = are_roots

    def _values(self) -> torch.Tensor:
        values = self._tensor if type(self._tensor) is torch.Tensor else self._tensor.dequantize()
        return values.square() if self._are_roots else values

    def mean(self) -> torch.Tensor:
        return self._values().mean()

    def add(self, amount: torch.Tensor | float) -> None:
        values = self._values().add_(amount)
        self._tensor.copy_(values.sqrt_() if self._are_roots else values)


class _Blockwise:
    """A byte selects a value of the sorted ``table``, which the scale of its block multiplies."""

    def __init__(self, codes: torch.Tensor, table: torch.Tensor, scales: torch.Tensor) -> None:
        self._codes = codes.as_strided([codes.numel()], [1])  # blocks follow the memory
        self._table = table.to(scales.device)
        self._scales = scales
        # Blocks have a power of two as their size, and the last one may be incomplete.
        self._block = 1 << ((len(self._codes) - 1) // len(scales)).bit_length()

    def _pieces(self) -> Iterator[tuple[torch.Tensor, torch.Tensor, torch.Tensor]]:
        """Yields views of the codes and the scales, and the decoded blocks with their padding."""
        codes = self._codes.split(self._block * _BLOCKS_AT_ONCE)
        for some, scales in zip(codes, self._scales.split(_BLOCKS_AT_ONCE), strict=True):
            values = scales.new_zeros(len(scales), self._block)
            values.view(-1)[: len(some)] = self._table[some.to(scales.device, torch.int32)]
            yield some, scales, values.mul_(scales[:, None])

    def mean(self) -> torch.Tensor:
        return torch.stack([values.sum() for *_, values in self._pieces()]).sum() / len(self._codes)

    def add(self, amount: torch.Tensor | float) -> None:
        bounds = (self._table[1:] + self._table[:-1]) / 2
        for codes, scales, values in self._pieces():
            scales.copy_(values.add_(amount).amax(1))
            shares = values.div_(scales[:, None]).nan_to_num_(0).view(-1)[: len(codes)]
            codes.copy_(torch.bucketize(shares, bounds))


def moments_in(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> Iterator[Moments]:
    """Takes the state of one parameter. bitsandbytes numbers its entries."""
    number = 1 if getattr(optimizer, "optimizer_name", "") in ("rmsprop", "adagrad") else 2
    for key in (*_KEYS, f"state{number}"):
        local: Any = dtensors.local(state[key]) if torch.is_tensor(state.get(key)) else None
        if local is None or not local.numel():
            continue
        if local.dtype == torch.uint8 and f"absmax{number}" in state:
            yield _Blockwise(local, state[f"qmap{number}"], state[f"absmax{number}"])
        elif type(local).__name__ == "OptimState8bit" and local.block_size.bit_count() == 1:
            yield _Blockwise(local.codes, local.qmap, local.scale)
        elif type(local) is torch.Tensor:
            if local.is_floating_point():
                yield _Plain(local, are_roots=key == "exp_inf")
        elif type(local).dequantize is not torch.Tensor.dequantize:
            yield _Plain(local, are_roots=False)


def second_moments(optimizer: torch.optim.Optimizer) -> list[Moments]:
    """Returns this rank's parts. SGD, Lion and Muon have none."""
    states = (state for state in optimizer.state.values() if isinstance(state, dict))
    return [moments for state in states for moments in moments_in(optimizer, state)]
