"""When and whom to audit, and whom to convict. The rules are pure, so all members agree."""

import dataclasses
import random
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from papilio._state.records import Record

TOLERANCE = 0.1  # the relative error above which an audit fails
CONTROL_TOLERANCE = TOLERANCE / 2
_USUAL_RATE, _NEWCOMER_RATE, _SUSPECT_RATE = 1 / 50, 1 / 10, 1 / 2  # audits per step
_FAILED_STEPS = 3  # that a conviction needs
_FOLLOW_UPS = 8  # audits for which a suspect is everybody's target
_IDLE = 8  # audits in a row without a chunk, after which a validator has no vote
EXPIRY = 5000  # steps for which an accusation counts
_MISMATCHES = 4  # audits in a row whose controls all fail, before the script is blamed


class Finding(NamedTuple):
    rank: int  # whose gradient was recomputed
    error: float


Findings = Mapping[int, Finding]  # by validator


@dataclasses.dataclass
class Ruling:
    dismissed: bool = False  # the controls do not show that honest work passes
    accused: list[int] = dataclasses.field(default_factory=list)  # the new suspects
    convicted: dict[int, list[int]] = dataclasses.field(default_factory=dict)  # with the accusers


@dataclasses.dataclass
class AuditRules(Record):
    """A control recomputes a validator's gradient, to show that honest work is reproducible."""

    count: int = 0  # steps
    audited: set[int] = dataclasses.field(default_factory=set)
    suspects: dict[int, int] = dataclasses.field(default_factory=dict)  # the follow-ups left
    accusers: dict[int, dict[int, int]] = dataclasses.field(default_factory=dict)  # with the count
    failures: dict[int, list[int]] = dataclasses.field(default_factory=dict)  # the latest counts
    idle: dict[int, int] = dataclasses.field(default_factory=dict)
    verified: bool = False  # one of the latest controls has passed
    ever_verified: bool = False
    mismatches: int = 0
    reproduced: bool = False  # some rank has reproduced the gradient of another one

    @property
    def blames_program(self) -> bool:
        """A job whose audits have worked before goes on instead, with unverified work."""
        return self.mismatches >= _MISMATCHES and not self.ever_verified

    def rate(self, candidates: Collection[int]) -> float:
        """The probability that this step is audited."""
        if not self.verified:
            return 1.0 if self.mismatches < _MISMATCHES else _NEWCOMER_RATE
        if self.suspect(candidates) is not None:
            return _SUSPECT_RATE
        if not self.audited.issuperset(candidates):
            return _NEWCOMER_RATE
        return _USUAL_RATE if candidates else 0.0

    def suspect(self, candidates: Collection[int]) -> int | None:
        return min(self.suspects.keys() & candidates, default=None)

    def target(self, auditor: int, candidates: Sequence[int], secret: random.Random) -> int | None:
        others = [rank for rank in candidates if rank != auditor]
        if (suspect := self.suspect(others)) is not None or not others:
            return suspect
        newcomers = [rank for rank in others if rank not in self.audited]
        return secret.choice(secret.choice([newcomers or others, others]))

    def needs_controls(self, findings: Findings) -> bool:
        return not self.verified or any(one.error > TOLERANCE for one in findings.values())

    def voters(self, validators: Collection[int]) -> set[int]:
        return {rank for rank in validators if self.idle.get(rank, 0) < _IDLE}

    def decide(
        self,
        validators: Collection[int],
        candidates: Collection[int],
        findings: Findings,
        controls: Findings,
        most_fail: bool = False,
        unproven: Collection[int] = (),
    ) -> Ruling:
        """The failures of the ``unproven`` members may still be chance."""
        self.idle |= {r: 0 if r in findings else self.idle.get(r, 0) + 1 for r in validators}
        if not candidates:
            self.idle.clear()
        passed = {one.rank for one in findings.values() if one.error <= TOLERANCE}
        failed = {r: one.rank for r, one in findings.items() if one.error > TOLERANCE}
        self.audited |= passed
        self.reproduced |= bool(passed)
        judged = set(failed.values())
        if (suspect := self.suspect(candidates)) is not None:
            judged.add(suspect)
            self.suspects[suspect] -= 1
            if not self.suspects[suspect]:
                del self.suspects[suspect]
        if not self._weigh_controls(controls, candidates, most_fail) and (failed or controls):
            return Ruling(dismissed=bool(failed))
        ruling = Ruling()
        for rank in sorted(judged):
            if self._accuse(rank, [auditor for auditor in failed if failed[auditor] == rank]):
                ruling.accused.append(rank)
            voters = self.voters(validators) - {rank}
            votes = sorted(voters & self.accusers[rank].keys())
            due = 2 * len(votes) > len(voters) and len(self.failures[rank]) == _FAILED_STEPS
            if not due or rank not in failed.values():
                continue
            if rank in unproven:
                self.suspects[rank] = _FOLLOW_UPS
            else:
                ruling.convicted[rank] = votes
                del self.accusers[rank], self.failures[rank]
                self.suspects.pop(rank, None)
                self.audited.discard(rank)
        return ruling

    def _weigh_controls(
        self, controls: Findings, candidates: Collection[int], most_fail: bool
    ) -> bool:
        """Returns whether a failed audit is evidence against its target."""
        if not controls:
            return False
        good = [r for r, one in controls.items() if one.error <= CONTROL_TOLERANCE]
        self.verified = bool(good)
        self.ever_verified |= self.verified
        self.mismatches = 0 if good else self.mismatches + 1
        self.reproduced |= any(controls[rank].rank != rank for rank in good)
        # Without roles, the validators are candidates too, and a minority of them may cheat.
        trusted = any(one.rank not in candidates for r, one in controls.items() if r not in good)
        if trusted or most_fail or 2 * len(good) <= len(controls):
            self.accusers, self.failures, self.suspects = {}, {}, {}
            return False
        return self.reproduced

    def _accuse(self, rank: int, auditors: list[int]) -> bool:
        """Also forgets old accusations. Returns True if these are the first ones."""
        oldest = self.count - EXPIRY
        accusers = {r: at for r, at in self.accusers.get(rank, {}).items() if at > oldest}
        failures = [at for at in self.failures.get(rank, []) if at > oldest]
        if auditors:
            # A single faulty validator must not keep all others busy with one member.
            if len(failures) < _FAILED_STEPS or set(auditors) - accusers.keys():
                self.suspects[rank] = _FOLLOW_UPS
            failures.append(self.count)
            self.audited.add(rank)
        self.accusers[rank] = accusers | dict.fromkeys(auditors, self.count)
        self.failures[rank] = failures[-_FAILED_STEPS:]
        return bool(auditors) and not accusers
