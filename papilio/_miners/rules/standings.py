"""What an invitation has earned, and what its failures cost. The rules are pure."""

import collections
import dataclasses
import enum
from typing import NamedTuple

from papilio._diloco.rules.spans import Spans

CONVICTING = 4  # failed audits
_CONFIRMING = 2  # of them, which other validators must have found if the job has had several
_FORGIVING = 16  # passed audits in a row, which cancel the oldest failure
_MOST_SETBACKS = 12  # the longest pause has 2048 rounds

ShardRanges = list[tuple[int, int, int, bool]]  # a shard, from, to, and whether it has ended


class Outcome(enum.IntEnum):
    PASSED = 0
    FAILED = 1
    FORFEITED = 2  # the miner was convicted before this work had its audit


class Verdict(NamedTuple):
    serial: int
    key: int
    name: str
    trial: bool
    outcome: int
    agreement: float
    samples: int = 0  # that it decides
    credit: float = 0.0  # the share of them that is paid after a pass
    size: int = 0  # the invitation's samples in the round of the replayed update
    undone: int = 0  # samples that leave the job's count, and whose data follows
    spans: Spans = []
    shards: ShardRanges = []
    mark: float = 0.0  # the agreement that it needed


class Payment(NamedTuple):
    verified: int = 0
    failed: int = 0


@dataclasses.dataclass(slots=True)
class Standing:
    """All validators keep one for each invitation, so its pay does not depend on its home."""

    name: str = ""
    key: int = 0  # of one of its ranks
    pending: int = 0  # samples, like the next four
    verified: int = 0
    failed: int = 0
    proven: int = 0  # in the round of its last passed audit
    admitted: bool = False
    audits: int = 0  # without trials
    streak: int = 0  # passed audits in a row
    calls: int = 0  # for a round, since its last update has counted
    next_trial: int = 0  # a round
    setbacks: list[int] = dataclasses.field(default_factory=list)  # the homes' ranks
    failures: list[int] = dataclasses.field(default_factory=list)  # the auditors' invitations
    alignment: float | None = None  # its recent cosines with a validator, relative to the median

    @property
    def trust(self) -> float:
        """A passed audit does not raise it, because a harmful update can pass."""
        return 1.0 if self.alignment is None else self.alignment

    def on_alignment(self, latest: float) -> None:
        self.alignment = latest if self.alignment is None else (self.alignment + latest) / 2

    def pay(self, samples: int, share: float) -> Payment:
        """Decides pending samples. Older evidence that a restart finds must not pay them again."""
        samples = min(samples, self.pending)
        verified = round(samples * share)
        self.pending -= samples
        self.verified += verified
        self.failed += samples - verified
        return Payment(verified, samples - verified)

    def set_back(self, home: int, round: int) -> None:
        """Requires another trial, after twice the pause. Ranks that fail together count once."""
        if round >= self.next_trial:
            self.setbacks = [*self.setbacks, home][-_MOST_SETBACKS:]
            self.next_trial = round + 2 ** (len(self.setbacks) - 1)
        self.admitted = False
        self.streak = self.proven = 0

    def judge(self, verdict: Verdict, home: int, validator: int, round: int) -> Payment:
        if verdict.outcome != Outcome.PASSED:
            self.set_back(home, round)
        elif verdict.trial:
            self.admitted = round >= self.next_trial
        if verdict.trial:
            return Payment()
        self.audits += 1
        if verdict.outcome == Outcome.FAILED:
            if self.failures.count(validator) < CONVICTING:
                self.failures.append(validator)
            return self.pay(verdict.samples, 0.0)
        self.proven = verdict.size
        self.streak += 1
        if self.streak % _FORGIVING == 0:
            del self.failures[:1], self.setbacks[:1]
        return self.pay(verdict.samples, verdict.credit)

    def is_guilty(self, validators: int) -> bool:
        by_strictest = max(collections.Counter(self.failures).values(), default=0)
        is_confirmed = validators < 2 or len(self.failures) - by_strictest >= _CONFIRMING
        return len(self.failures) >= CONVICTING and is_confirmed
