"""Carries out the audits of a DDP job.

Each validator retains one member's chunks in every step. Whether the step is audited is drawn only
after the average, so nobody knows it in advance, and all validators recompute at the same time.
"""

import collections
import random
from collections.abc import Callable, Collection, Mapping

from papilio._backend.group.table import Table
from papilio._errors import Diverged
from papilio._job.audits import buckets, causes, outcomes
from papilio._job.audits.accounts import Accounts
from papilio._job.audits.comparisons import Comparisons, Tasks
from papilio._job.audits.evidence import Evidence
from papilio._job.audits.outcomes import Outcome, Results, failures
from papilio._job.audits.rules import CONTROL_TOLERANCE, TOLERANCE, AuditRules, Findings
from papilio._job.audits.trail import Trail
from papilio._job.checks.check import Check
from papilio._ledger.ledger import Audit
from papilio._membership.membership import Membership
from papilio._state.replica import Replica

secret: random.Random = random.SystemRandom()
_REMEDY = (
    "The `audit` function must return exactly the loss on which the loop calls backward(), for "
    "any rank, with autocast and all factors except GradScaler's. Random numbers must come from "
    "the global generators in the same order, and on the same kind of device"
)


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
        if not self._membership.joined:
            return True
        # A member that was told to leave and has stayed does not run Papilio's code.
        outcome = outcomes.decide(
            rules, self._evidence, results, validators.keys(), self._candidates, trail.leaving
        )
        if rules.blames_program:
            raise Diverged(f"papilio: {results.doubt()}, so nobody can be audited. {_REMEDY}")
        self._announce(results, outcome)
        self._settle(outcome, items)
        self._record(results.findings, outcome)
        return True

    def _examine(self, tasks: Tasks, present: Collection[int], draw: float) -> Results:
        compare, rules = self._compare, self._rules
        results = Results(findings := compare.audits(self._target, tasks, present))
        doubts = bool(failures(findings)) or rules.suspect(self._candidates) is not None
        if doubts or rules.needs_controls(findings):
            sketches = compare.sketches()
            results.controls = compare.controls(tasks, sketches)
            if doubts:
                audited = [one.rank for one in findings.values()]
                results.witnesses = compare.witnesses(tasks, sketches, audited, draw)
            if failures(findings) or failures(results.controls, CONTROL_TOLERANCE):
                results.conditions = compare.conditions(tasks)
        return results

    def _announce(self, results: Results, outcome: Outcome) -> None:
        say, step = self._membership.say, self._position.step
        for rank, auditor in outcome.screening.explained.items():
            cause = causes.describe(results.conditions, rank, auditor)
            if rank not in outcome.screening.leaving:
                self._say_dismissed("cause", causes.describe(results.conditions, auditor, rank))
            elif rank == self._membership.rank:
                self.cause_to_leave = cause
            else:
                say(f"rank {rank} failed an audit in step {step} and leaves unbanned: {cause}")
        if outcome.ruling.dismissed and self._say_dismissed(
            "script", f"{results.doubt()}. {_REMEDY}"
        ):
            self._check.compare_everything()  # the weights of a validator may be damaged
        for rank in outcome.ruling.accused:
            say(
                f"rank {rank} failed an audit in step {step} with a relative error of "
                f"{_worst(results.findings, rank):.2g}; all validators audit it next"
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

    def _settle(self, outcome: Outcome, items: Mapping[int, list[int]]) -> None:
        """Withholds the pay for unverified work, and has its batches dealt again."""
        trail, again = self._trail, list(self._position.again)
        for rank in outcome.verified:
            trail.on_pass(rank)
        for rank in sorted(outcome.unverified):
            samples, repeated = trail.on_failure(rank, items.get(rank, ()))
            self._accounts.withhold({rank: samples})
            again += repeated
        trail.leaving |= outcome.screening.leaving
        for rank in sorted({*outcome.screening.leaving, *outcome.ruling.convicted}):
            again += trail.on_removal(rank)
        self._position.again = again

    def _record(self, findings: Findings, outcome: Outcome) -> None:
        """A failure for which the script or a validator is to blame stays out of the ledger."""
        screening, ruling, step = outcome.screening, outcome.ruling, self._position.step
        if own := findings.get(self._membership.rank):
            strike = self._membership.rank in screening.findings and not ruling.dismissed
            if (passed := own.error <= TOLERANCE) or strike or own.rank in screening.leaving:
                self._accounts.audits.append(Audit(own.rank, step, own.error, passed))
        for rank, votes in ruling.convicted.items():
            audits = self._evidence.forget(rank)
            self._accounts.convict(
                rank,
                f"failed {sum(audits)} of its {len(audits)} recent audits up to step {step}, the "
                f"last with a relative error of {_worst(findings, rank):.2g} (limit {TOLERANCE}), "
                f"as found by ranks {', '.join(map(str, votes))}",
            )


def _worst(findings: Findings, rank: int) -> float:
    return max(one.error for one in findings.values() if one.rank == rank)
