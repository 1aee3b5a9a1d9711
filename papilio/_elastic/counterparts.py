"""Finds out whether counterparts hold equal tensors, before the job relies on that."""

import itertools
import math
from typing import NamedTuple

import torch

from papilio._job.checks.norms import Sketch, sketch
from papilio._job.job import Job
from papilio._state import parallelism
from papilio._state.buffers import HiddenBuffers

_TOLERANCE = 0.005  # of its norm, because devices may round a clipped gradient differently
_MOST_UPDATES = 32  # that are examined; replicas may read the same data for good


class _Row(NamedTuple):
    own_norm: float  # before any average; negative without a gradient
    sketch: Sketch


def _differ(sketches: list[Sketch]) -> bool:
    """False if a gradient is not finite."""
    pairs = itertools.pairwise(sketches)
    return any(math.dist(a.sums, b.sums) > a.tolerance + b.tolerance for a, b in pairs)


def _prove_average(rows: list[_Row]) -> bool:
    """Equal gradients show an average only if the ranks have computed different ones."""
    norms = [row.own_norm for row in rows]
    if max(norms, default=-1) < 0:  # a stage may be frozen
        return True
    is_usable = all(0 < row.sketch.tolerance < math.inf for row in rows)
    return is_usable and max(norms) - min(norms) > _TOLERANCE * max(norms)


class Counterparts:
    def __init__(self, job: Job) -> None:
        self._job = job
        self._membership = job.membership
        self._group = job.group
        self._replica = job.replica
        self._is_declared = bool(job.replica.grid and job.replica.grid.is_declared)
        self._buffers: HiddenBuffers | None = None
        self._updates_to_examine = _MOST_UPDATES

    def prepare(self) -> None:
        """The script may have wrapped its model since ``attach()``."""
        replica = self._replica
        parallelism.require_averaged(replica.model, replica.wrappers, replica.grid, self._group)
        buffers = HiddenBuffers(replica.shared_modules())
        if buffers.exist() or self._is_declared:  # all stages must agree on compare_buffers()
            self._buffers = replica.runtime["buffers"] = buffers

    def compare_buffers(self) -> None:
        """A collective after the first step. A buffer that differs then is never overwritten."""
        if self._buffers is None or self._replica.in_ddp_join:
            return
        own = self._buffers.checksums()
        rows = self._group.gather_json(own)
        for rank in rows.keys() & self._membership.layout.counterparts_of(self._group.rank):
            self._buffers.keep_own({path for path, _ in own.items() ^ rows[rank].items()})

    def compare_gradients(self, own_norm: float | torch.Tensor) -> None:
        """A collective before each update. It examines the first ones, until one shows an average.

        The continuous check would only repair replicas that nobody averages, which hides the cause.
        """
        if not (self._updates_to_examine and self._is_declared):
            return
        if self._job.views:  # a rank that has joined cannot know whether this is still due
            return
        gradients = (p.grad for p in self._replica.parameters() if p.grad is not None)
        dense = (one.coalesce().values() if one.is_sparse else one for one in gradients)
        own = _Row(float(own_norm), sketch(dense, _TOLERANCE))
        table = self._group.gather(own).everyone
        is_proven = any(row.own_norm >= 0 for row in table.values())
        for counterparts in self._membership.layout.counterparts:
            rows = [table[rank] for rank in counterparts if rank in table]
            is_proven &= len(rows) < 2 or _prove_average(rows)
            if _differ([row.sketch for row in rows]):
                raise ValueError(
                    f"papilio: replicas= declares that ranks {counterparts} hold equal tensors, "
                    "but their gradients differ, so nothing averages them. Wrap the model in DDP "
                    "over these ranks, or include their dimension in the mesh of fully_shard(). "
                    "If the optimizer averages them itself, pass check=False to attach()"
                )
        self._updates_to_examine = 0 if is_proven else self._updates_to_examine - 1
