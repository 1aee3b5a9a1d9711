"""Which of a miner's updates is replayed, and when. The rules are pure.

A miner's updates at one validator form a *segment*. The validator retains one of them, drawn in
secret with a chance in proportion to its samples. Its audit decides the pay for the whole segment.
Each update is therefore worth what its own audit would find, in expectation, however the miner
times its work. An honest miner's pay does not depend on the draw at all.
"""

import dataclasses
import enum
import random
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from papilio._diloco.rules import spans
from papilio._miners.rules.seats import Update
from papilio._miners.rules.standings import Outcome, ShardRanges, Standing, Verdict

_USUAL_MINERS = 10  # with whom one of `every` updates is replayed
_OVERDUE = 2  # times `every` rounds
_SHORTEST_PAUSE = 0.5  # own steps after an audit, for each of its steps
_FREE_SECONDS = 2.0  # of an audit, beside its steps
_MOST_BESIDES = 3.0  # times its steps; a checkpoint may have interrupted it


class _Urgency(enum.IntEnum):
    FIRST = 0  # a newcomer's trial, or the first audit after a trial
    URGENT = 1
    USUAL = 2


class Finding(NamedTuple):
    """Of a replay."""

    passed: bool
    agreement: float
    mark: float  # that it needed
    share: float = 1.0  # of the counted samples, which the replay has found in the data
    steps: int = 0  # that the audit has cost


def cost(steps: int, step_seconds: float, seconds: float) -> int:
    """An audit's duration in steps. With a large model, moving the weights takes much of it."""
    besides = max(seconds - step_seconds - _FREE_SECONDS, 0)
    return steps + int(steps * min(besides / (step_seconds or 1), _MOST_BESIDES))


@dataclasses.dataclass(eq=False)
class Segment:
    serial: int
    name: str
    keys: list[int]  # of the evidence
    evidence: Any
    opened: int = 0  # a round, like the next two
    latest: int = 0
    drawn: int = 0
    trial: bool = False
    repeated: bool = False  # the trial
    updates: int = 0
    samples: int = 0
    latest_size: int = 0  # the samples in those rounds
    drawn_size: int = 0
    undoable: int = 0  # the samples of the following data
    units: spans.Spans = dataclasses.field(default_factory=list)
    shards: ShardRanges = dataclasses.field(default_factory=list)


class Audits:
    """The queue of one validator in one stage.

    After each audit, the validator trains for half as many steps. A usual audit also waits until
    all but the first ones have stayed within their share of the steps.
    """

    def __init__(self, every: int, secret: random.Random) -> None:
        self.verdicts: list[Verdict] = []
        self.running: Segment | None = None
        self.open: dict[int, Segment] = {}  # by serial number, like the next one
        self._trials: dict[int, Segment] = {}
        self._queue: dict[Segment, _Urgency] = {}
        self._every = every
        self._secret = secret
        self._drains = False
        self._is_first = False  # the running audit
        self._pause = 0.0  # own steps until the next audit, and until the next usual one
        self._usual_pause = 0.0

    def segments(self) -> list[Segment]:
        running = [self.running] if self.running else []
        return [*self.open.values(), *self._trials.values(), *running]

    def on_trial(self) -> set[int]:
        return {segment.serial for segment in self.segments() if segment.trial}

    def add_trial(self, trial: Segment) -> None:
        if trial.serial not in self.on_trial():
            self._trials[trial.serial] = trial
            self._queue[trial] = _Urgency.URGENT if trial.repeated else _Urgency.FIRST

    def add(self, update: Update, evidence: Any, round: int) -> None:
        serial = update.serial
        parts = update.delivery.parts
        segment = self.open.setdefault(
            serial, Segment(serial, update.delivery.name, [], None, round)
        )
        segment.updates += 1
        segment.samples += update.samples
        segment.undoable += update.samples
        segment.units += [span for part in parts for span in part.spans]
        segment.shards += update.shards
        segment.latest_size = update.samples + segment.latest_size * (segment.latest == round)
        segment.latest = round
        if self._secret.random() * segment.samples < update.samples:
            segment.keys = [part.key for part in parts]
            segment.evidence = evidence
            segment.drawn = round
        if segment.drawn == round:
            segment.drawn_size = segment.latest_size

    def on_own_steps(self, steps: int) -> None:
        self._pause = max(self._pause - steps, 0)
        self._usual_pause = max(self._usual_pause - steps, 0)

    def advance(
        self,
        round: int,
        standings: Mapping[int, Standing],
        present: Collection[int],
        drains: bool = False,
    ) -> None:
        """A validator ``drains`` the queue without pauses if it has nothing else to do."""
        self._drains = drains
        for serial, segment in list(self.open.items()):
            standing = standings.get(serial)
            if not (standing and standing.pending):  # it was convicted
                self.drop(serial)
            elif not standing.streak:
                self._queue[segment] = _Urgency.FIRST
            else:
                is_overdue = round - segment.opened >= _OVERDUE * self._every
                is_urgent = is_overdue or serial not in present
                self._queue[segment] = _Urgency.URGENT if is_urgent else _Urgency.USUAL

    def next(self) -> Segment | None:
        if self.running or not self._queue:
            return self.running
        segment = min(self._queue, key=lambda queued: (self._queue[queued], queued.opened))
        waits = self._pause or (self._usual_pause and self._queue[segment] == _Urgency.USUAL)
        return None if waits and not self._drains else segment

    def begin(self) -> Segment | None:
        if not self.running and (segment := self.next()):
            self._is_first = self._queue.pop(segment) == _Urgency.FIRST
            self.running = (self._trials if segment.trial else self.open).pop(segment.serial)
        return self.running

    def conclude(self, finding: Finding) -> None:
        """Ends the running audit."""
        segment = self.running
        assert segment is not None
        self.running = None
        self._pause = _SHORTEST_PAUSE * finding.steps
        if not self._is_first:
            self._usual_pause += max(self._every / _USUAL_MINERS - 1, 0) * finding.steps
        passed = finding.passed and finding.share >= 0.5
        decided = [segment]
        if not (passed or segment.trial) and (later := self.drop(segment.serial)):
            decided.append(later)
        failed = [] if passed else decided
        self.verdicts.append(
            Verdict(
                *(segment.serial, segment.keys[0], segment.name, segment.trial),
                Outcome.PASSED if passed else Outcome.FAILED,
                float(finding.agreement),
                mark=float(finding.mark),
                samples=sum(work.samples for work in decided),
                credit=float(min(finding.share, 1) ** 2),
                size=segment.drawn_size,
                undone=sum(work.undoable for work in failed),
                spans=spans.merged([span for work in failed for span in work.units]),
                shards=_joined([shard for work in failed for shard in work.shards]),
            )
        )

    def forfeit(self, serial: int) -> None:
        """Queues a verdict that deals a convicted miner's unaudited data again."""
        if segment := self.drop(serial):
            self.verdicts.append(
                Verdict(
                    *(serial, segment.keys[0], segment.name, False, Outcome.FORFEITED, 0.0),
                    undone=segment.undoable,
                    spans=spans.merged(segment.units),
                    shards=_joined(segment.shards),
                )
            )

    def drop(self, serial: int) -> Segment | None:
        if segment := self.open.pop(serial, None):
            self._queue.pop(segment, None)
        return segment


def _joined(shards: ShardRanges) -> ShardRanges:
    """The last unbroken range of each shard."""
    last: dict[int, tuple[int, int, int, bool]] = {}
    for shard, start, stop, ended in sorted(shards):
        continues = shard in last and last[shard][2] == start
        last[shard] = (shard, last[shard][1] if continues else start, stop, ended)
    return list(last.values())
