"""Carries out the audits of a DDP job.

Each validator retains one member's chunks in every step. Whether the step is audited is drawn only
after the average, so nobody knows it in advance, and all validators recompute at the same time.
"""

import collections
import dataclasses
import random
from collections.abc import Callable, Collection, Mapping

from papilio._errors import Diverged
from papilio._group.table import Table
from papilio._ledger.ledger import Audit
from papilio._membership.membership import Membership
from papilio._replication.check import Check
from papilio._state.replica import Replica
from papilio._validation import buckets, causes
from papilio._validation.accounts import Accounts
from papilio._validation.causes import Conditions, Screening
from papilio._validation.comparisons import Comparisons, Tasks
from papilio._validation.evidence import Evidence
from papilio._validation.rules import (
    CONTROL_TOLERANCE,
    TOLERANCE,
    AuditRules,
    Finding,
    Findings,
    Ruling,
)
from papilio._validation.trail import Trail

secret: random.Random = random.SystemRandom()
_REMEDY = (
    "The `audit` function must return exactly the loss on which the loop calls backward(), for "
    "any rank, with autocast and all factors except GradScaler's. Random numbers must come from "
    "the global generators in the same order, and on the same kind of device"
)


@dataclasses.dataclass
class _Results:
    """What the validators have found in one step. All members hold the same."""

    findings: Findings
    controls: Findings = dataclasses.field(default_factory=dict)
    witnesses: list[Finding] = dataclasses.field(default_factory=list)
    conditions: dict[int, Conditions] = dataclasses.field(default_factory=dict)

    def doubt(self) -> str:
        for auditor, (rank, error) in self.controls.items():
            if error > CONTROL_TOLERANCE:
                cause = causes.describe(self.conditions, rank, auditor)
                return (
                    f"rank {auditor} cannot reproduce the gradient of the validator with rank "
                    f"{rank} (relative error {error:.2g}{cause and ': '}{cause})"
                )
        return "the validators cannot reproduce the gradients of most other members"


class Auditor:
    def __init__(
        self,
        membership: Membership,
        replica: Replica,
        check: Check,
        accounts: Accounts,
        function: Callable,
    ) -> None:
        self.cause_to_leave = ""  # why this rank cannot be audited
        self._rules = replica.runtime["audits"] = AuditRules()
        self._evidence = replica.runtime["evidence"] = Evidence()
        self._trail = replica.runtime["trail"] = Trail()
        self._compare = Comparisons(membership.group, check.judge, replica.wrappers[0], function)
        self._membership = membership
        self._position = replica.position
        self._check = check
        self._accounts = accounts
        self._candidates: list[int] = []
        self._target: int | None = None
        self._dismissals: collections.Counter[str] = collections.Counter()

    @property
    def has_averaged(self) -> bool:
        return bool(self._compare.hook.buckets)

    def begin_step(self) -> None:
        self._compare.observer.begin_step()

    def prepare(self, workers: Collection[int], miners: Collection[int], scale: float) -> None:
        """Before a backward pass. Only the gradients of ``workers`` count."""
        rank, rules = self._membership.rank, self._rules
        self._candidates = [r for r in workers if r in miners or (not miners and len(workers) > 1)]
        self._target = None if rank in miners else rules.target(rank, self._candidates, secret)
        self._compare.scale = scale
        self._compare.hook.terms = buckets.Terms(
            scales=[float(r in workers) for r in range(self._membership.group.size)],
            miners=list(miners),
            peak=self._check.judge.peak * scale,
            retained=[] if self._target is None else [self._target],
        )

    def release(self) -> None:
        self._compare.hook.terms, self._compare.hook.buckets = None, []

    def end_step(self) -> None:
        self.release()
        self._compare.observer.end_step()

    def on_step(self, draws: Table[float], tasks: Tasks, samples: Mapping[int, int]) -> bool:
        """A collective if the members' random ``draws`` say so. Returns whether it was one."""
        rules, trail, validators = self._rules, self._trail, draws.validators
        rules.count += 1
        items = {
            rank: [task.item for task in tasks[rank] if task.item is not None]
            for rank in tasks.keys() & self._candidates
        }
        self._accounts.withhold(trail.on_step(self._position.epoch, samples, items))
        trail.leaving.intersection_update(draws.everyone)
        draw, rate = sum(validators.values()) % 1, rules.rate(self._candidates)
        if draw >= rate:
            return False
        results = self._examine(tasks, draws.everyone, draw / rate)
        if self._membership.joined:
            screening, ruling = self._judge(validators.keys(), results)
            self._announce(results, screening, ruling)
            self._settle(results, screening, ruling, items)
        return True

    def _examine(self, tasks: Tasks, present: Collection[int], draw: float) -> _Results:
        compare, rules = self._compare, self._rules
        results = _Results(findings := compare.audits(self._target, tasks, present))
        doubts = bool(_failed(findings)) or rules.suspect(self._candidates) is not None
        if doubts or rules.needs_controls(findings):
            sketches = compare.sketches()
            results.controls = compare.controls(tasks, sketches)
            if doubts:
                audited = [one.rank for one in findings.values()]
                results.witnesses = compare.witnesses(tasks, sketches, audited, draw)
            if _failed(findings) or _failed(results.controls, CONTROL_TOLERANCE):
                results.conditions = compare.conditions(tasks)
        return results

    def _judge(self, validators: Collection[int], results: _Results) -> tuple[Screening, Ruling]:
        rules, evidence, candidates = self._rules, self._evidence, self._candidates
        # A member that was told to leave and has stayed does not run Papilio's code.
        excusable = {
            r: one for r, one in results.conditions.items() if r not in self._trail.leaving
        }
        passing = [rank for rank, failed in evidence.latest().items() if not failed]
        passing = [rank for rank in passing if rank not in _failed(results.findings).values()]
        voters = rules.voters(validators)
        screening = causes.screen(results.findings, excusable, voters, candidates, passing)
        # That a validator reproduces its own gradient says nothing about other hosts.
        crossed = [one for auditor, one in results.controls.items() if one.rank != auditor]
        compared = [*screening.findings.values(), *results.witnesses, *crossed]
        evidence.add(rules.count, [(one.rank, one.error > TOLERANCE) for one in compared])
        accused = {*_failed(screening.findings).values(), *rules.suspects}
        ruling = rules.decide(
            validators,
            candidates,
            screening.findings,
            results.controls,
            most_fail=evidence.most_fail(candidates, controlled=bool(crossed)),
            unproven=[rank for rank in accused if not evidence.singles_out(rank)],
        )
        if rules.blames_program:
            raise Diverged(f"papilio: {results.doubt()}, so nobody can be audited. {_REMEDY}")
        return screening, ruling

    def _announce(self, results: _Results, screening: Screening, ruling: Ruling) -> None:
        say, step = self._membership.say, self._position.step
        for rank, auditor in screening.explained.items():
            cause = causes.describe(results.conditions, rank, auditor)
            if rank not in screening.leaving:
                own_side = causes.describe(results.conditions, auditor, rank)
                self._say_dismissed("conditions", own_side)
            elif rank == self._membership.rank:
                self.cause_to_leave = cause
            else:
                say(f"rank {rank} failed an audit in step {step} and leaves unbanned: {cause}")
        if ruling.dismissed and self._say_dismissed("script", f"{results.doubt()}. {_REMEDY}"):
            self._check.compare_everything()  # the weights of a validator may be damaged
        for rank in ruling.accused:
            say(
                f"rank {rank} failed an audit in step {step} with a relative error of "
                f"{_worst(screening.findings, rank):.2g}; all validators audit it next"
            )
            self._check.compare_everything()  # damaged weights call for a repair, not for a ban

    def _say_dismissed(self, kind: str, why: str) -> bool:
        """Speaks ever more rarely, and returns whether it did."""
        self._dismissals[kind] += 1
        if due := self._dismissals[kind].bit_count() == 1:
            self._membership.say(
                f"the failed audits of step {self._position.step} do NOT count "
                f"({self._dismissals[kind]} so far), and the work is unverified, because {why}"
            )
        return due

    def _settle(
        self, results: _Results, screening: Screening, ruling: Ruling, items: dict[int, list[int]]
    ) -> None:
        """Decides what is paid, what is dealt again, and who is convicted."""
        trail, accounts, position = self._trail, self._accounts, self._position
        failures, unsound = (
            _failed(screening.findings),
            _failed(results.controls, CONTROL_TOLERANCE),
        )
        if ruling.dismissed and len(unsound) < len(results.controls):  # the others can judge
            failures = {r: rank for r, rank in failures.items() if r not in unsound}
        failed = {*failures.values(), *screening.explained}
        for rank, error in screening.findings.values():
            if error <= TOLERANCE and rank not in failed:
                trail.on_pass(rank)
        for rank in sorted(failed):
            unverified, again = trail.on_failure(rank, items.get(rank, ()))
            accounts.withhold({rank: unverified})
            position.again = position.again + again
        self._rules.audited -= failed  # so that their work can soon be verified again
        trail.leaving |= screening.leaving
        for rank in sorted({*screening.leaving, *ruling.convicted}):
            position.again = position.again + trail.on_removal(rank)
        if own := results.findings.get(auditor := self._membership.rank):
            counts = auditor in failures and not ruling.dismissed
            if (passed := own.error <= TOLERANCE) or counts or own.rank in screening.leaving:
                accounts.audits.append(Audit(own.rank, position.step, own.error, passed))
        for rank, votes in ruling.convicted.items():
            audits = [one[rank] for one in self._evidence.steps.values() if rank in one]
            reason = (
                f"failed {sum(audits)} of its {len(audits)} recent audits up to step "
                f"{position.step}, the last with a relative error of "
                f"{_worst(screening.findings, rank):.2g} (limit {TOLERANCE}), as found by ranks "
            )
            accounts.convict(rank, reason + ", ".join(map(str, votes)))
        for rank in {*screening.leaving, *ruling.convicted}:
            self._evidence.forget(rank)


def _failed(findings: Findings, tolerance: float = TOLERANCE) -> dict[int, int]:
    """The targets by their auditors."""
    return {auditor: one.rank for auditor, one in findings.items() if one.error > tolerance}


def _worst(findings: Findings, rank: int) -> float:
    return max((one.error for one in findings.values() if one.rank == rank), default=0.0)
