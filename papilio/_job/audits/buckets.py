"""The DDP communication hook that clips gradients and retains what an audit needs."""

import dataclasses
import math
import weakref
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from papilio import _native
from papilio._backend.group.group import Group
from papilio._job.audits import distance

CEILING = 4.0  # times the largest norm so far, for chunks whose median is zero
_hooks: weakref.WeakKeyDictionary = weakref.WeakKeyDictionary()  # DDP cannot remove a hook


@dataclasses.dataclass
class Terms:
    """How this rank reduces the gradients of one step."""

    scales: list[float]
    miners: list[int]
    peak: float  # the largest norm so far, with the loss scale; 0 if it is unknown
    retained: list[int]


def take_chunks(clipping: Any, dtype: torch.dtype) -> list[tuple[int, int, torch.Tensor]]:
    """The rank, the first index and the values of each retained chunk."""
    chunks = clipping.take_chunks()
    return [(rank, start, torch.frombuffer(data, dtype=dtype)) for rank, start, data in chunks]


@dataclasses.dataclass
class Bucket:
    parameters: list[torch.Tensor]
    clipping: Any
    sketch: torch.Tensor  # of this rank's own gradient

    def flatten(self, gradients: Mapping[torch.Tensor, torch.Tensor]) -> torch.Tensor:
        """DDP stores each gradient in its parameter's memory format."""
        parts = [
            torch.empty_like(p, device="cpu").copy_(gradients.get(p, torch.zeros(())))
            for p in self.parameters
        ]
        return torch.cat([part.as_strided((part.numel(),), (1,)) for part in parts])


class Hook:
    def __init__(self, group: Group) -> None:
        self.terms: Terms | None = None  # without them, it averages as DDP does
        self.buckets: list[Bucket] = []  # that were averaged under these terms
        self._group = group

    def __call__(self, _: None, bucket: Any) -> torch.futures.Future:
        flat, terms, clipping = bucket.buffer(), self.terms, None
        if flat.is_sparse:
            raise ValueError("papilio: audits need dense gradients; use sparse=False")
        if terms:
            peak = terms.peak or distance.norm([flat])
            ceiling = CEILING * peak if peak < math.inf else 0
            clipping = _native.load().Clipping(terms.scales, terms.miners, ceiling, terms.retained)
            self.buckets.append(Bucket(bucket.parameters(), clipping, distance.sketch(flat)))
        work = self._group.start_average(flat, "raw", clipping)
        return work.get_future().then(lambda done: done.value()[0])


def hook_of(ddp: Any, group: Group) -> Hook:
    if ddp not in _hooks:
        hook = Hook(group)
        try:  # register_comm_hook() would store it in the module, which then could not be copied
            dist._register_comm_hook(ddp.reducer, None, hook)
        except RuntimeError as error:
            raise ValueError(
                "papilio: audits need DDP's communication hook for themselves; remove yours, and "
                "compress with Options.codec"
            ) from error
        _hooks[ddp] = hook
    return _hooks[ddp]
