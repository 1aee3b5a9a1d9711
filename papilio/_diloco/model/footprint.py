"""The host memory that a member needs, so that a job which cannot fit is refused at its start."""

import os
from typing import NamedTuple

from papilio import _proc
from papilio._diloco.model.coding import Coding
from papilio._diloco.model.replica import OuterReplica
from papilio._diloco.records import Momentum, Rule
from papilio._state import dtensors


class Footprint(NamedTuple):
    """In bytes. It omits what depends on the peers, so a refusal is certain."""

    shared: int  # by the ranks of this member that are on one host
    private: int  # of each rank


def of(replica: OuterReplica, rule: Rule, is_miner: bool, audits: bool) -> Footprint:
    parameters = replica.trained()
    size = sum(parameter.numel() for parameter in parameters)
    wide = max([4, *(parameter.element_size() for parameter in parameters)])
    base = sum(parameter.numel() * parameter.element_size() for parameter in parameters)
    state = base + wide * size * (1 + (rule.momentum != Momentum.NONE))
    private = wide * size
    if is_miner:
        private += Coding(size, f"f{wide}", rule.mean_codec).nbytes
    elif audits:  # a replay sets the parameters and Adam's two moments aside
        has_moments = all("betas" in optimizer.defaults for optimizer in replica.optimizers)
        held = (dtensors.local(parameter) for parameter in parameters)
        private += sum(t.nbytes for t in held if not t.is_meta) * (3 if has_moments else 1)
    return Footprint(state, private) if replica.shares_memory else Footprint(0, state + private)


def _gb(nbytes: float) -> str:
    return f"{nbytes / 1e9:,.1f} GB"


def require_room(needed: Footprint, rank: int) -> None:
    """Raises MemoryError. The other ranks of this host may have taken their memory already."""
    ranks = int(os.environ.get("LOCAL_WORLD_SIZE") or 1)
    free, total = _proc.memory_with_swap()
    of_host = needed.shared + ranks * needed.private
    if needed.private > free:
        problem = f"it needs at least {_gb(needed.private)} of host memory"
        problem += f", and {_gb(free)} are available"
    elif of_host > total:
        problem = f"the {ranks} ranks of its host need at least {_gb(of_host)} of host memory"
        problem += f", and it has {_gb(total)}"
    else:
        return
    raise MemoryError(
        f"papilio: rank {rank} cannot train this model with DiLoCo, because {problem}. Use a host "
        "with more memory or fewer ranks, or train fewer parameters, for example with adapters"
    )
