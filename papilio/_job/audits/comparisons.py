"""Recomputes gradients of the current step, and shares how far they are from the members'."""

import math
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch

from papilio._backend.group.group import Group
from papilio._backend.group.table import Table
from papilio._job.audits import buckets, distance, evidence
from papilio._job.audits.causes import Conditions
from papilio._job.audits.observer import Observer
from papilio._job.audits.replay import Replay
from papilio._job.audits.rules import CONTROL_TOLERANCE, Finding, Findings
from papilio._job.checks.judge import Judge
from papilio._job.data.turns import Task

_FLOOR_OF_PEAK = 1e-3  # of the largest gradient so far
_FLOOR_OF_WHOLE = 0.1  # of the same gradient's mean magnitude, for a shard that is almost zero
_NOTHING = Finding(-1, 0.0)

Tasks = Mapping[int, list[Task]]  # of one optimizer step, by rank
Sketches = Table[list[float]]


class Comparisons:
    """All its methods are collectives, between the average and the update."""

    def __init__(self, group: Group, judge: Judge, ddp: Any, function: Callable) -> None:
        self.scale = 1.0  # of the loss
        self.hook = buckets.hook_of(ddp, group)
        self._replay = Replay(ddp, function)
        self.observer = Observer(ddp, self._replay.keep_buffers)
        self._group = group
        self._judge = judge
        self._codec = group.option("codec")

    def audits(self, target: int | None, tasks: Tasks, present: Collection[int]) -> Findings:
        """Each validator compares the chunks that it has retained of its own target."""
        return self._share(self._audit(target, tasks, present))

    def sketches(self) -> Sketches:
        own = (one.sketch.cpu() for one in self.hook.buckets)
        return self._group.gather(sum(own, torch.zeros(distance.SKETCH, device="cpu")).tolist())

    def controls(self, tasks: Tasks, sketches: Sketches) -> Findings:
        """Each validator recomputes the gradient of the next one, or else its own."""
        own, workers = _NOTHING, [rank for rank in sketches.validators if rank in tasks]
        if workers and self._is_validator(sketches):
            rank = next((r for r in workers if r > self._group.rank), workers[0])
            own = self._compare(rank, tasks, sketches)
        return self._share(own)

    def witnesses(
        self, tasks: Tasks, sketches: Sketches, skipped: Collection[int], draw: float
    ) -> list[Finding]:
        """The validators recompute the gradients of further miners.

        A miner reports its own sketch, so a match shows only that honest work is reproducible.
        """
        miners = sorted(sketches.miners.intersection(tasks, sketches.everyone).difference(skipped))
        mine = []
        if self._is_validator(sketches):
            mine = evidence.witnesses(miners, list(sketches.validators), self._group.rank, draw)
        own = [self._compare(rank, tasks, sketches) for rank in mine]
        own += [_NOTHING] * (evidence.WITNESSES - len(own))
        rows = self._group.gather([value for one in own for value in one]).validators.values()
        pairs = (pair for row in rows for pair in zip(row[::2], row[1::2], strict=True))
        return [Finding(int(rank), error) for rank, error in pairs if rank in miners]

    def conditions(self, tasks: Tasks) -> dict[int, Conditions]:
        """Buffers count only if they matter, which BatchNorm's do not in training."""
        rows = self._group.gather(self.observer.conditions()).everyone
        table = self._group.gather(self._replay.buffer_checksums())
        columns = zip(*table.everyone.values(), strict=True)
        if not (differing := [i for i, column in enumerate(columns) if len(set(column)) > 1]):
            return rows
        matter = self._is_validator(table) and self._depends_on(differing, tasks)
        if not any(self._group.gather(matter).validators.values()):
            return rows
        digests = {rank: hash(tuple(row)) for rank, row in table.everyone.items()}
        return {rank: one._replace(buffers=digests.get(rank, 0)) for rank, one in rows.items()}

    def _is_validator(self, table: Table) -> bool:
        rank = self._group.rank
        return rank in table.everyone and rank not in table.miners and bool(self.hook.buckets)

    def _share(self, own: Finding) -> Findings:
        findings, ranks = self._group.gather(own).validators, range(self._group.size)
        return {auditor: one for auditor, one in findings.items() if one.rank in ranks}

    def _recompute(self, tasks: list[Task], altered: Collection[int] = ()) -> list[torch.Tensor]:
        gradients = self._replay.gradients(tasks, self.scale, altered)
        return [bucket.flatten(gradients) for bucket in self.hook.buckets]

    def _floor(self, norm: float) -> float:
        return max(_FLOOR_OF_WHOLE * norm, _FLOOR_OF_PEAK * self._judge.peak * self.scale)

    def _audit(self, target: int | None, tasks: Tasks, present: Collection[int]) -> Finding:
        if target is None or target not in tasks:
            return _NOTHING
        # Chunks that never arrived are zeros. The others count even if their sender has left.
        chunks = [
            (index, start, values)
            for index, bucket in enumerate(self.hook.buckets)
            for _, start, values in buckets.take_chunks(bucket.clipping, bucket.parameters[0].dtype)
            if target in present or values.any()
        ]
        if not chunks:
            return _NOTHING
        expected = self._recompute(tasks[target])
        if (norm := distance.norm(expected)) == math.inf:
            return _NOTHING
        pairs = [(sent, expected[index][at : at + len(sent)]) for index, at, sent in chunks]
        share = sum(len(sent) for sent, _ in pairs) / sum(map(len, expected))
        floor = self._floor(norm) * math.sqrt(share)
        return Finding(target, distance.relative_error(pairs, floor, self._codec))

    def _compare(self, rank: int, tasks: Tasks, sketches: Sketches) -> Finding:
        expected = self._recompute(tasks[rank])
        sketch = torch.stack([distance.sketch(flat) for flat in expected]).sum(0)
        if not sketch.isfinite().all():
            return _NOTHING
        pair = (torch.tensor(sketches.everyone[rank], dtype=torch.float64, device="cpu"), sketch)
        return Finding(rank, distance.relative_error([pair], self._floor(distance.norm(expected))))

    def _depends_on(self, buffers: Collection[int], tasks: Tasks) -> bool:
        some = next(iter(tasks.values()), [])
        usual = self._recompute(some)
        try:
            pairs = list(zip(self._recompute(some, buffers), usual, strict=True))
        except Exception:  # the model has read the altered values, and refuses them
            return True
        return distance.relative_error(pairs, self._floor(0)) > CONTROL_TOLERANCE
