"""Removes a rank with the wrong model when DDP is constructed.

DDP itself compares each model with rank 0's. If that one were wrong, all other ranks would raise,
and rank 0 would train on without them.
"""

import functools
import hashlib
from typing import Any

import torch

from papilio import _torch_compat
from papilio._backend.group.group import Group
from papilio._errors import SchemaMismatch


def _require_common(process_group: Any, parameters: list[torch.Tensor]) -> None:
    if (group := Group.if_papilio(process_group)) is None:
        return
    layout = repr([(tuple(one.shape), one.dtype) for one in parameters]).encode()
    own = int.from_bytes(hashlib.blake2s(layout, digest_size=6).digest(), "little")
    models = group.gather(own).validators
    others = [rank for rank, model in models.items() if model != own]
    if not others or 2 * len(others) < len(models):
        return
    group.withdraw()
    error = SchemaMismatch(
        f"papilio: rank {group.rank} has another model than ranks {others}, so it leaves the "
        f"group. Its {len(parameters)} trained tensors with {sum(p.numel() for p in parameters)} "
        "elements differ in their number, shapes or dtypes; give all ranks the same code and "
        "arguments"
    )
    error.ranks = tuple(others)
    error.reason = "schema"
    raise error


@functools.cache
def install() -> None:
    _torch_compat.before_ddp_verifies(_require_common)
