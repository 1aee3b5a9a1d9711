"""Makes the state that no average covers equal on all members: buffers, and an EMA, for example.

It comes from the validator that has done the most work, because only there does it fit the weights.
"""

import json
import zlib
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import torch

from papilio._job.transfer.donors import busiest
from papilio._membership.membership import Membership
from papilio._state.checksum import pending_checksum, read
from papilio._state.replica import Replica
from papilio._state.snapshot import unpack
from papilio._state.tree import as_tensor


class _Parcel(NamedTuple):
    size: int
    checksum: int


class Buffer:
    def __init__(self, tensor: torch.Tensor) -> None:
        self.tensor = tensor

    def state_dict(self) -> torch.Tensor:
        return self.tensor

    @torch.no_grad()
    def load_state_dict(self, state: torch.Tensor) -> None:
        if state.shape == self.tensor.shape:
            self.tensor.copy_(state)


def buffers_of(replica: Replica, skipped: Collection[str] = ()) -> dict[str, Buffer]:
    """Of all shared modules. Caches are not in the state dict, and stay local."""
    found = {}
    for owner, module in {"model": replica.model, **replica.things}.items():
        if isinstance(module, torch.nn.Module) and owner not in {*replica.per_rank, *skipped}:
            for path, inner in module.named_modules():
                for name, one in inner.named_buffers(recurse=False):
                    if one.numel() and name not in inner._non_persistent_buffers_set:
                        found[f"{owner}.{path}.{name}"] = Buffer(one)
    return found


def share(
    membership: Membership,
    replica: Replica,
    things: dict[str, Any],
    excluded: Collection[int],
    work: Mapping[int, float] | None = None,
    buffers: dict[str, Buffer] | None = None,
) -> int | None:
    """A collective for the buffers and these objects. Returns the donor, if there was one."""
    if buffers is None:
        buffers = buffers_of(replica, skipped=things)
    sums = read([pending_checksum([one.tensor]) for one in buffers.values()])
    own = dict(zip(buffers, sums, strict=True))
    own |= {name: replica.snapshot({name: thing}).digest() for name, thing in things.items()}
    text, parts = json.dumps(own).encode(), buffers | things
    if len(set(membership.gather(zlib.crc32(text)).everyone.values())) == 1:
        return None
    while membership.joined:
        table = membership.group.gather_bytes(text, limit=0)
        donor = busiest(table.validators.keys(), work or {}, excluded, membership.returned)
        packed = b""
        if donor == membership.rank:
            theirs = [_parse(one) for one in table.everyone.values()]
            names = [n for n in own if any(one.get(n) != own[n] for one in theirs)]
            packed = replica.snapshot({name: parts[name] for name in names}).pack()
        parcels = membership.gather(_Parcel(len(packed), zlib.crc32(packed))).validators
        if not (parcel := parcels.get(donor)) or not membership.joined:
            continue
        data = as_tensor(packed or bytes(parcel.size))
        membership.group.broadcast(data, donor)
        intact = zlib.crc32(data.numpy()) == parcel.checksum  # unless the donor has died
        if not all(membership.gather(intact).validators.values()):
            continue
        if intact and donor != membership.rank:
            received = unpack(data.numpy().tobytes())
            names = received.keys()
            replica.load(received, {n: parts[n] for n in names if n in parts}, "the job")
        return donor
    return None


def _parse(text: bytes) -> dict:
    try:
        return dict(json.loads(text))
    except (ValueError, TypeError, RecursionError):  # a miner's
        return {}
