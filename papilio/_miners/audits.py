"""Which of a miner's updates is replayed, and what the result is worth. The rules are pure.

A miner's updates at one validator form a *segment*. The validator retains one of them, drawn in
secret with a chance in proportion to its samples. Its audit decides the pay for the whole segment.
Each update is therefore worth what its own audit would find, in expectation, however the miner
times its work. An honest miner's pay does not depend on the draw at all.
"""

import collections
import dataclasses
import math
import random
from collections.abc import Collection
from typing import Any

from papilio._diloco import spans
from papilio._miners.messages import LEAST_STEPS
from papilio._miners.seats import Outcome, Update, Verdict

MARK = 0.85  # the quotient below which an audit fails
_FULL_CREDIT = 0.97
_LEAST_CONTROL = 0.04  # the agreement of two honest runs, below which an audit is void
_LEAST_SIGNAL = 1.5  # the same, in times the doubt; below it, noise could pass
_WEAK_CONTROL = 0.1  # the agreement below which an audit can pass, but cannot fail
_CHANCE, _MOMENTUM = 5.0, 4.0  # measured; see tests/integration/diloco/test_replay_outcomes.py
_IDLE = 4  # times `every` rounds, after which a segment is audited however short it is
_WITNESSES = 8  # admitted miners whose latest audits can excuse a failure
_LEAST_FAILURES = 3
_SHORT_FAILURES = 2  # that are forgiven; honest updates are short only when the data runs out


def agreement(with_replay: float, with_others: float) -> float:
    """From an update's cosines with the replay, and with a run on other batches."""
    common = max(0.0, with_others)
    return (with_replay - common) / (1 - common) if common < 1 else 0.0


def quotient(of_miner: float, of_control: float, dimensions: float, steps: float) -> float | None:
    """From their agreements. None makes the audit void.

    The miner gets the benefit of the doubt, which is about three standard deviations. It comes from
    chance in a small model, and from the unknown momentum at the start of a short update.
    """
    doubt = math.hypot(_CHANCE / dimensions**0.5, _MOMENTUM * of_control * (1 - of_control) / steps)
    if of_control < max(_LEAST_CONTROL, _LEAST_SIGNAL * doubt):
        return None
    if of_control < _WEAK_CONTROL:  # here, the doubt would hide half of the work
        return of_miner / of_control if of_miner >= MARK * of_control else None
    return (of_miner + doubt) / of_control


def credit(quotient: float) -> float:
    """The square makes skipped work a loss."""
    return min(1, quotient / _FULL_CREDIT) ** 2 if quotient >= MARK else 0.0


@dataclasses.dataclass(eq=False)
class Segment:
    serial: int
    name: str
    keys: list[int]  # of the evidence
    evidence: Any
    opened: int = 0  # a round
    trial: bool = False
    short: bool = False  # the evidence
    updates: int = 0
    samples: int = 0
    units: spans.Spans = dataclasses.field(default_factory=list)
    shards: list[tuple[int, int, int, bool]] = dataclasses.field(default_factory=list)


class Audits:
    """The work of one validator in one stage."""

    def __init__(self, every: int, secret: random.Random) -> None:
        self.verdicts: list[Verdict] = []
        self.running: Segment | None = None
        self._every, self._secret = every, secret
        self._open: dict[int, Segment] = {}  # by serial number, like the next two
        self._due: dict[int, None] = {}  # oldest first; they stay open until their audit begins
        self._doubtful: dict[int, Segment] = {}
        self._trials: collections.deque[Segment] = collections.deque()
        self._passed: dict[int, bool] = {}  # the latest results
        self._forgiven: collections.Counter[int] = collections.Counter()
        self._turn = 0

    def segments(self) -> list[Segment]:
        running = [self.running] if self.running else []
        return [*self._open.values(), *self._doubtful.values(), *self._trials, *running]

    def on_trial(self) -> set[int]:
        return {key for one in self.segments() if one.trial for key in one.keys}

    @property
    def is_due(self) -> bool:
        return bool(self.running or self._trials or self._doubtful or self._due)

    def add_trial(self, serial: int, name: str, keys: list[int], evidence: Any) -> None:
        self._trials.append(Segment(serial, name, keys, evidence, trial=True))

    def add(self, update: Update, evidence: Any, round: int, doubtful: bool = False) -> None:
        """A ``doubtful`` or short update gets an audit of its own."""
        serial, parts = update.serial, update.delivery.parts
        short = update.delivery.steps < LEAST_STEPS
        is_apart = (doubtful or short) and serial not in self._doubtful
        table = self._doubtful if is_apart else self._open
        segment = table.setdefault(serial, Segment(serial, update.delivery.name, [], None, round))
        segment.updates += 1
        segment.samples += update.samples
        segment.units += [span for part in parts for span in part.spans]
        segment.shards += update.shards
        if self._secret.random() * segment.samples < update.samples:
            segment.keys, segment.evidence = [part.key for part in parts], evidence
            segment.short = short

    def advance(self, round: int, suspects: Collection[int], drains: bool) -> None:
        """With ``drains``, the epoch's data has been used up, and all segments are due."""
        for serial, one in self._open.items():
            full = one.updates >= self._every or round - one.opened >= _IDLE * self._every
            if full or drains or serial in suspects:
                self._due.setdefault(serial)

    def begin(self) -> Segment | None:
        """The kinds take turns, so that a flood of newcomers cannot delay the other audits."""
        for _ in range(3):
            if self.running:
                break
            self._turn = (self._turn + 1) % 3
            if self._turn == 1 and self._trials:
                self.running = self._trials.popleft()
            elif self._turn == 2 and self._doubtful:
                self.running = self._doubtful.pop(next(iter(self._doubtful)))
            elif self._turn == 0 and self._due:
                del self._due[serial := next(iter(self._due))]
                self.running = self._open.pop(serial)
        return self.running

    def conclude(self, segment: Segment, found: float | None, share: float = 1.0) -> Verdict | None:
        """``share`` is how many of the claimed samples the data has had."""
        if segment is not self.running:
            return None
        self.running, failed = None, []
        is_void, serial = found is None or math.isnan(found), segment.serial
        found = 0.0 if found is None or is_void else found
        if found < MARK and segment.short and self._forgiven[serial] < _SHORT_FAILURES:
            outcome = Outcome.SHORT
            self._forgiven[serial] += 1
        elif is_void:
            outcome = Outcome.VOID
        else:
            outcome = Outcome.PASSED if found >= MARK else Outcome.FAILED
            if not segment.trial:
                self._passed.pop(segment.serial, None)
                self._passed[segment.serial] = found >= MARK
                self._passed = dict([*self._passed.items()][-_WITNESSES:])
        if outcome == Outcome.FAILED:
            failures = [*self._passed.values()].count(False)
            if failures >= _LEAST_FAILURES and 3 * failures > 2 * len(self._passed):
                outcome = Outcome.EXCUSED
            failed = [segment, *self.drop(segment.serial)]
        verified = round(segment.samples * credit(found) * min(share, 1) ** 2)
        self.verdicts.append(
            Verdict(
                *(segment.serial, segment.keys[0], segment.name, segment.trial),
                *(outcome, found, verified),
                spans.merged([span for one in failed for span in one.units]),
                _joined([shard for one in failed for shard in one.shards]),
                sum(one.samples for one in failed),
            )
        )
        return self.verdicts[-1]

    def drop(self, serial: int) -> list[Segment]:
        self._due.pop(serial, None)
        return [table.pop(serial) for table in (self._doubtful, self._open) if serial in table]


def _joined(shards: list[tuple[int, int, int, bool]]) -> list[tuple[int, int, int, bool]]:
    """The last unbroken range of each shard."""
    last: dict[int, tuple[int, int, int, bool]] = {}
    for shard, start, stop, ended in sorted(shards):
        continues = shard in last and last[shard][2] == start
        last[shard] = (shard, last[shard][1] if continues else start, stop, ended)
    return list(last.values())
