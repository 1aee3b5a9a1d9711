"""Compares the batches within each group of ``same=``, through the row that each step gathers."""

import collections
import json
from typing import Any, NamedTuple

from papilio._backend.group.table import Table
from papilio._errors import Diverged
from papilio._job.data import samples, shared_batches
from papilio._job.data.shared_batches import Folded, Prints, SharedBatches
from papilio._job.job import Job


class BatchRow(NamedTuple):
    reader: int  # negative if this rank has had no shared batch in this step
    batches: Folded


class BatchCheck:
    def __init__(self, job: Job) -> None:
        self._job = job
        self._shared = job.replica.runtime["shared batches"] = SharedBatches()
        self._step: list[Prints] = []
        self._reader = -1

    def add(self, batch: Any, reader: int) -> None:
        self._reader = reader
        self._step.append(samples.fingerprints(batch))

    def clear(self) -> None:
        self._step = []

    def row(self) -> BatchRow:
        return BatchRow(self._reader if self._step else -1, self._shared.fold(self._step))

    def examine(self, table: Table[Any]) -> list[Diverged]:
        """A collective if the reports differ. Returns an error for each group that is at fault."""
        groups: dict[int, dict[int, Folded]] = collections.defaultdict(dict)
        for rank, report in table.everyone.items():
            if report.batch and report.batch.reader != -1:
                groups[report.batch.reader][rank] = report.batch.batches
        suspects = [
            list(group)
            for group in groups.values()
            if any(shared_batches.differ(group[min(group)], one) for one in group.values())
        ]
        job, errors = self._job, []
        texts = job.group.gather_bytes(json.dumps(self._step).encode()).everyone if suspects else {}
        for ranks in suspects:
            steps = [json.loads(texts[rank]) for rank in ranks if rank in texts]
            if paths := self._shared.differences(steps, job.replica.say_once):
                errors.append(shared_batches.mismatch(ranks, job.position.step, paths))
        self._shared.has_compared |= bool(groups)
        return errors
