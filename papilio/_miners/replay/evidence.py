"""Stores a home's open segments beside their files, so that a restart continues its audits."""

import contextlib
import functools
import json
import os
import zlib
from typing import Any, NamedTuple

from papilio import _native
from papilio._miners.replay.replay import Task
from papilio._miners.replay.spool import Spool, Stored
from papilio._miners.rules import messages
from papilio._miners.rules.audits import Segment

FORMAT = 6
_INDEX = "segments.json"


class Evidence(NamedTuple):
    task: Task
    samples: int  # that its data must have, or 0 if the validators only know their mean
    update: Stored
    starts: list[Stored]
    previous: list[Stored]  # at most one
    sketches: list[Stored] = []  # noqa: RUF012 - one, except in format 1

    @property
    def files(self) -> list[Stored]:
        return [self.update, *self.starts, *self.previous, *self.sketches]


class Context(NamedTuple):
    fingerprint: str  # of the script and the data, with which a replay is fair
    run: str
    round: int
    unit: int = 1  # items


def save(spool: Spool, segments: list[Segment], context: Context) -> None:
    """After an error, the work without evidence stays pending."""

    def encode(value: Any) -> Any:
        return [value.name, value.checksum] if isinstance(value, Stored) else vars(value)

    if not segments:
        return spool.remove(_INDEX)
    text = json.dumps({"format": FORMAT, **context._asdict(), "segments": segments}, default=encode)
    with contextlib.suppress(OSError):
        spool.write(f"{_INDEX}.new", 0, text.encode())
        os.replace(spool.folder / f"{_INDEX}.new", spool.folder / _INDEX)


def _items_of_format_1(task: list, unit: int) -> list[list[int]]:
    """That format has no sizes of the steps, which were equal except for the last one."""
    _, _, steps, units, shards, (*_, batch, accumulate), *_ = task
    totals = [
        unit * sum(stop - start for start, stop in spans)
        + sum(stop - start for _, start, stop, _ in ranges)
        for spans, ranges in zip(units, shards, strict=True)
    ]
    declared = max(batch, 1) * max(accumulate, 1)
    step = max(1, round(max(totals) / steps / declared)) * declared
    if step * steps > 2 * max(totals):  # the items are whole batches
        step = max(1, round(max(totals) / steps))
    starts = range(0, max(totals), step)
    return [[min(step, max(total - start, 0)) for start in starts] for total in totals]


def load(spool: Spool, context: Context) -> list[Segment]:
    """Returns no segments if the index is missing or damaged, or if the job has changed."""

    @functools.cache
    def file_of(name: str, checksum: int) -> Stored:
        """Before format 3, the checksum was zlib's."""
        file = Stored(spool, os.path.basename(name), checksum)
        if index["format"] < 3 and file.checksum_now(zlib.crc32) == checksum:
            file.checksum = file.checksum_now(_native.keys().crc32c) or 0
        return file

    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        index = json.loads((spool.folder / _INDEX).read_bytes())
        if not 1 <= index["format"] <= FORMAT or index["fingerprint"] != context.fingerprint:
            return []
        segments = [Segment(**fields) for fields in index["segments"]]
        for segment in segments:
            task, samples, update, *lists = segment.evidence
            if index["format"] < 5:  # the miner has also described its optimizer and its device
                merges, carries, _, batch, items, *_ = task[5]
                items = _items_of_format_1(task, context.unit) if index["format"] == 1 else items
                task = [*task[:5], [merges, carries, batch, items], *task[6:], True]
            task += [[]] * (index["format"] < 6)
            files = ([file_of(*entry) for entry in entries] for entries in lists)
            segment.evidence = Evidence(
                messages.read(Task, task), samples, file_of(*update), *files
            )
            # An older checkpoint deals some of the data again by itself.
            in_model = index["run"] == context.run or index["round"] == context.round
            segment.units = [(start, stop) for start, stop in segment.units if in_model]
            segment.shards = [(*shard,) for shard in segment.shards if in_model]
            segment.undoable *= in_model
            segment.opened = min(segment.opened, context.round)
        return segments
    return []


def remove_others(spool: Spool, segments: list[Segment]) -> None:
    needed = {file.name for segment in segments for file in segment.evidence.files}
    with contextlib.suppress(OSError):
        for name in {*os.listdir(spool.folder)} - needed - ({_INDEX} if segments else set()):
            spool.remove(name)
