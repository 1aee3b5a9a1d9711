"""Which of a miner's updates is replayed, and what the result is worth. The rules are pure.

A miner's updates at one validator form a *segment*. The validator retains one of them, drawn in
secret with a chance in proportion to its samples. Its audit decides the pay for the whole segment.
Each update is therefore worth what its own audit would find, in expectation, however the miner
times its work. An honest miner's pay does not depend on the draw at all.
"""

import dataclasses
import math
import random
from collections.abc import Collection, Mapping
from typing import Any

from papilio._diloco.rules import spans
from papilio._miners.rules.seats import Update
from papilio._miners.rules.standings import DOUBTFUL, Outcome, ShardRanges, Standing, Verdict

MARK = 0.85  # the quotient below which an audit fails
_FULL_CREDIT = 0.97
_FIRST = 4  # updates before a newcomer's first audit
_OVERDUE = 6  # times `every` rounds, after which a segment is audited whatever that costs
# Audits and trials get these steps for each of the validator's own, with up to ten miners and the
# default `every`. The budgets grow with further miners and with a smaller `every`.
_AUDIT_RATE = 0.13
_TRIAL_RATE = 0.02
_USUAL_MINERS = 10
_USUAL_EVERY = 80
_MOST_GROWTH = 20
_TRIAL_RESERVE = 64  # steps; first trials may overdraw it by as much
_FIRST_PASS = 0.1  # of its steps are charged, so that many honest newcomers get in quickly
# The rounds' worth of steps by which these audits may overdraw the budget.
_FOR_NEWCOMERS = 6
_FOR_DOUBTS = 7
_FOR_DEPARTURES = 16
_COVER = 400  # steps that are set aside for the overdrafts, from half of the first income


def credit(quotient: float) -> float:
    """The square makes skipped work a loss."""
    return min(1, quotient / _FULL_CREDIT) ** 2 if quotient >= MARK else 0.0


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
    """The work of one validator in one stage."""

    def __init__(self, every: int, secret: random.Random) -> None:
        self.verdicts: list[Verdict] = []
        self.running: Segment | None = None
        self.open: dict[int, Segment] = {}  # by serial number, like the next two
        self._due: dict[int, float] = {}  # the steps by which the audit may overdraw the budget
        self._trials: dict[int, Segment] = {}
        self._every = every
        self._secret = secret
        self._audit_budget = 0.0  # steps
        self._uncovered = float(_COVER)
        self._trial_budget = float(_TRIAL_RESERVE)

    def segments(self) -> list[Segment]:
        running = [self.running] if self.running else []
        return [*self.open.values(), *self._trials.values(), *running]

    def on_trial(self) -> set[int]:
        return {segment.serial for segment in self.segments() if segment.trial}

    def held(self) -> list[tuple[int, int]]:
        samples = {serial: segment.samples for serial, segment in self.open.items()}
        if running := self.running:
            samples[running.serial] = samples.get(running.serial, 0) + running.samples
        return list(samples.items())

    def add_trial(self, trial: Segment) -> None:
        if trial.serial not in self.on_trial():
            self._trials[trial.serial] = trial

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
        if update.shards and update.is_implausible:
            # Only a replay shows whether the shards have so many samples, so it is overdue.
            segment.opened = round - _OVERDUE * self._every
        if self._secret.random() * segment.samples < update.samples:
            segment.keys = [part.key for part in parts]
            segment.evidence = evidence
            segment.drawn = round
        if segment.drawn == round:
            segment.drawn_size = segment.latest_size

    def on_own_steps(self, steps: int) -> None:
        miners = max(1, len(self.open) / _USUAL_MINERS)
        growth = min(_MOST_GROWTH, miners * max(1, _USUAL_EVERY / self._every))
        income = _AUDIT_RATE * growth * steps
        cover = min(self._uncovered, income / 2)
        self._uncovered -= cover
        self._audit_budget = min(self._audit_budget, 0) + income - cover
        self._trial_budget = min(self._trial_budget + _TRIAL_RATE * growth * steps, _TRIAL_RESERVE)

    def advance(
        self,
        round: int,
        steps: int,
        standings: Mapping[int, Standing],
        present: Collection[int],
        drains: float = -1,
    ) -> None:
        """Decides which audits are due. A round has that many ``steps``. Before the end of a
        loop, the validator ``drains`` all segments that were opened up to that round."""
        self._due = {}
        for serial, segment in list(self.open.items()):
            standing = standings.get(serial)
            if not (standing and standing.pending):  # it was convicted, or paid at its record
                self.drop(serial)
            elif segment.opened <= drains or round - segment.opened >= _OVERDUE * self._every:
                self._due[serial] = math.inf
            elif serial not in present:
                self._due[serial] = _FOR_DEPARTURES * steps
            elif standing.trust < DOUBTFUL and segment.updates >= min(_FIRST, self._every):
                self._due[serial] = _FOR_DOUBTS * steps
            elif segment.updates >= self._interval(standing):
                self._due[serial] = 0 if standing.streak else _FOR_NEWCOMERS * steps

    def _interval(self, standing: Standing) -> int:
        first = 1 if standing.failures else _FIRST
        return min(self._every, first << min(standing.streak, 32))

    def next(self) -> Segment | None:
        """Returns the most urgent audit that the budgets allow."""
        if self.running:
            return self.running
        trial = min(self._trials.values(), key=lambda waiting: waiting.repeated, default=None)
        if trial and self._trial_budget >= (0 if trial.repeated else -_TRIAL_RESERVE):
            return trial
        serial = max(self._due, key=self._due.__getitem__, default=None)
        if serial is not None and self._audit_budget + self._due[serial] >= 0:
            return self.open[serial]
        return None

    def begin(self) -> Segment | None:
        if not self.running and (segment := self.next()):
            self.running = (
                self._trials.pop(segment.serial) if segment.trial else self.drop(segment.serial)
            )
        return self.running

    def conclude(self, found: float | None, steps: int, share: float = 1.0) -> None:
        """Ends the running audit. ``share`` is how many of the counted samples the data has had."""
        segment = self.running
        assert segment is not None
        self.running = None
        decided = [segment]
        if share < 0.5:
            found = 0.0
        if found is None or not math.isfinite(found):
            outcome = Outcome.VOID
            found = 0.0
        else:
            outcome = Outcome.PASSED if found >= MARK else Outcome.FAILED
        if segment.trial:
            is_first_pass = outcome == Outcome.PASSED and not segment.repeated
            self._trial_budget -= steps * (_FIRST_PASS if is_first_pass else 1)
        else:
            self._audit_budget -= steps
            if outcome == Outcome.FAILED and (later := self.drop(segment.serial)):
                decided.append(later)
        failed = decided if outcome == Outcome.FAILED else []
        self.verdicts.append(
            Verdict(
                *(segment.serial, segment.keys[0], segment.name, segment.trial, outcome, found),
                samples=sum(work.samples for work in decided),
                credit=float(credit(found) * min(share, 1) ** 2),
                round=segment.drawn,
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
        self._due.pop(serial, None)
        return self.open.pop(serial, None)


def _joined(shards: ShardRanges) -> ShardRanges:
    """The last unbroken range of each shard."""
    last: dict[int, tuple[int, int, int, bool]] = {}
    for shard, start, stop, ended in sorted(shards):
        continues = shard in last and last[shard][2] == start
        last[shard] = (shard, last[shard][1] if continues else start, stop, ended)
    return list(last.values())
