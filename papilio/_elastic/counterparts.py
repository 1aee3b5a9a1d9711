"""Finds out whether counterparts hold equal tensors, before the job relies on that."""

import json
import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple, TypeVar

import torch

from papilio._job.job import Job
from papilio._runtime import _notes
from papilio._state import ddp, dtensors, parallelism
from papilio._state.buffers import HiddenBuffers
from papilio._state.checksum import checksum

_Row = TypeVar("_Row")
_SUMS = 13  # in the sketch of a gradient
_TOLERANCE = 0.01  # of its norm, because devices may round a clipped gradient differently
_IGNORED = (
    "the parameters that DDP ignores differ between the ranks, and the job keeps only one copy of "
    "them. If they are parts of one model, such as experts, list the ranks that hold this model "
    "together in replicas=, and average each parameter between the replicas"
)


class _Sketch(NamedTuple):
    norm: float
    sums: list[float]  # their distance estimates the distance of two gradients


class _Gradients(NamedTuple):
    trained: _Sketch
    ignored: _Sketch


def _sketch(parameters: Iterable[torch.Tensor]) -> _Sketch:
    norm = 0.0
    sums = torch.zeros(_SUMS, dtype=torch.float64, device="cpu")
    for gradient in (dtensors.local(p.grad) for p in parameters if p.grad is not None):
        values = gradient.coalesce().values() if gradient.is_sparse else gradient.detach()
        values = (torch.view_as_real(values) if values.is_complex() else values).flatten().float()
        norm = math.hypot(norm, values.norm().item())
        rows = torch.nn.functional.pad(values, (0, -len(values) % _SUMS)).view(-1, _SUMS)
        sums += rows.sum(0).cpu()
    return _Sketch(norm, sums.tolist())


def _differ(sketches: list[_Sketch]) -> bool:
    first = sketches[0]
    return any(math.dist(first.sums, other.sums) > _TOLERANCE * first.norm for other in sketches)


class Counterparts:
    def __init__(self, job: Job) -> None:
        self._job = job
        self._membership = job.membership
        self._group = job.group
        self._replica = job.replica
        self._is_declared = bool(job.replica.grid and job.replica.grid.is_declared)
        self._buffers: HiddenBuffers | None = None
        self._gradients_compared = False
        self._ignored_differed = False

    def _by_position(self, rows: Mapping[int, _Row]) -> list[dict[int, _Row]]:
        positions = self._membership.layout.counterparts
        found = ({rank: rows[rank] for rank in ranks if rank in rows} for ranks in positions)
        return [present for present in found if present]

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
        texts = self._group.gather_bytes(json.dumps(own).encode(), limit=0).validators
        layout = self._membership.layout
        for rank in layout.counterparts_of(self._group.rank):
            if texts.get(rank):
                different = own.items() ^ json.loads(texts[rank]).items()
                self._buffers.keep_own({path for path, _ in different})

    def compare_gradients(self, checks: bool) -> None:
        """A collective before each update. It examines the first one with finite gradients."""
        if self._gradients_compared or self._job.views:  # a rank that has joined would not know
            return
        ignored = ddp.ignored_parameters(self._replica.wrappers)
        self._gradients_compared = not (ignored or self._is_declared)
        if self._gradients_compared:
            return
        trained = self._replica.parameters() if checks and self._is_declared else []
        table = self._group.gather(_Gradients(_sketch(trained), _sketch(ignored))).validators
        if not all(math.isfinite(row.trained.norm + row.ignored.norm) for row in table.values()):
            return
        self._gradients_compared = True
        for rows in self._by_position(table):
            self._ignored_differed |= _differ([row.ignored for row in rows.values()])
            if _differ([row.trained for row in rows.values()]):
                raise ValueError(
                    f"papilio: replicas= declares that the ranks {list(rows)} hold equal tensors, "
                    "but their gradients differ, so nothing averages them. Wrap the model in DDP "
                    "over these ranks, or include their dimension in the mesh of fully_shard(). "
                    "If the optimizer averages them itself, pass check=False to attach()"
                )
        if checks:
            self._require_equal("be checked")
        elif self._replica.has_checkpoints or self._replica.expects_joins:
            self._require_equal("save checkpoints or admit new members")

    def _ignored_differ(self, lacks: bool = False) -> bool:
        """A collective. A rank that ``lacks`` the job's state has no vote."""
        ignored = ddp.ignored_parameters(self._replica.wrappers)
        if not (ignored or self._is_declared):
            return False
        own = [float(lacks), float(self._ignored_differed), float(checksum(ignored))]
        table = self._group.gather(own).validators
        holders = {rank: row[1:] for rank, row in table.items() if not row[0]}
        for rows in self._by_position(holders):
            flags, checksums = zip(*rows.values(), strict=True)
            self._ignored_differed |= any(flags) or len(set(checksums)) > 1
        return self._ignored_differed

    def _require_equal(self, purpose: str) -> None:
        if self._ignored_differ():
            raise ValueError(f"papilio: this job cannot {purpose}, because {_IGNORED}")

    def require_saveable(self) -> None:
        """A collective, before a checkpoint is read or written."""
        if self._replica.has_checkpoints:
            self._require_equal("have checkpoints")

    def allows_transfer(self, lacks: bool) -> bool:
        """A collective. If ranks have parameters of their own, one that ``lacks`` them raises."""
        if not self._ignored_differ(lacks):
            return True
        if lacks:
            self._membership.withdraw()
            _notes.tell(_notes.Note.REFUSED)
            raise ValueError(f"papilio: rank {self._group.rank} cannot rejoin, because {_IGNORED}")
        return False
