"""Compares the batches within each group of ``same=``, through the row that each step gathers."""

import collections
import json
from typing import Any, NamedTuple

from papilio._backend.group.table import Table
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

    def decide(self, rows: Table[BatchRow]) -> bool:
        """A collective. Returns True if the step must be skipped. A replica whose ranks differ
        raises Diverged, and opens its data anew when it is restarted."""
        groups = collections.defaultdict(list)
        for rank, row in rows.everyone.items():
            groups[row.reader].append(rank)
        groups.pop(-1, None)
        folded = rows.map(lambda row: row.batches).everyone
        suspects = [
            ranks
            for ranks in groups.values()
            if any(shared_batches.differ(folded[ranks[0]], folded[rank]) for rank in ranks)
        ]
        faults = self._examine(suspects) if suspects else []
        self._shared.has_compared |= bool(groups)
        membership = self._job.membership
        for ranks, paths in faults:
            error = shared_batches.mismatch(ranks, self._job.position.step, paths)
            if membership.rank in membership.layout.expand(ranks):
                raise error
            membership.say(str(error).removeprefix("papilio: "))
        return bool(faults)

    def _examine(self, suspects: list[list[int]]) -> list[tuple[list[int], list[str]]]:
        texts = self._job.group.gather_bytes(json.dumps(self._step).encode()).everyone
        faults = []
        for ranks in suspects:
            steps = [json.loads(texts[rank]) for rank in ranks if rank in texts]
            if paths := self._shared.differences(steps, self._job.replica.say_once):
                faults.append((ranks, paths))
        return faults
