"""Turns the comparisons of one audited step into an outcome. The rules are pure."""

import dataclasses
from collections.abc import Collection
from typing import NamedTuple

from papilio._job.audits import causes
from papilio._job.audits.causes import Conditions, Screening
from papilio._job.audits.evidence import Evidence
from papilio._job.audits.rules import (
    CONTROL_TOLERANCE,
    TOLERANCE,
    AuditRules,
    Finding,
    Findings,
    Ruling,
)


@dataclasses.dataclass
class Results:
    """What the validators have found. All members hold the same."""

    findings: Findings
    controls: Findings = dataclasses.field(default_factory=dict)
    witnesses: list[Finding] = dataclasses.field(default_factory=list)
    conditions: dict[int, Conditions] = dataclasses.field(default_factory=dict)

    def doubt(self) -> str:
        """Why failed audits are no evidence."""
        for auditor, rank in failures(self.controls, CONTROL_TOLERANCE).items():
            cause = causes.describe(self.conditions, rank, auditor)
            return (
                f"rank {auditor} cannot reproduce the gradient of the validator with rank {rank} "
                f"(relative error {self.controls[auditor].error:.2g}{cause and ': '}{cause})"
            )
        return "the validators cannot reproduce the gradients of most other members"


class Outcome(NamedTuple):
    screening: Screening
    ruling: Ruling
    verified: set[int]
    unverified: set[int]


def failures(findings: Findings, tolerance: float = TOLERANCE) -> dict[int, int]:
    """The targets by their auditors."""
    return {auditor: one.rank for auditor, one in findings.items() if one.error > tolerance}


def decide(
    rules: AuditRules,
    evidence: Evidence,
    results: Results,
    validators: Collection[int],
    candidates: Collection[int],
    without_excuse: Collection[int] = (),
) -> Outcome:
    """Updates ``rules`` and ``evidence``."""
    conditions = {r: one for r, one in results.conditions.items() if r not in without_excuse}
    passing = {rank for rank, failed in evidence.latest().items() if not failed}
    passing.difference_update(failures(results.findings).values())
    voters = rules.voters(validators)
    screening = causes.screen(results.findings, conditions, voters, candidates, passing)
    findings, failed = screening.findings, failures(screening.findings)

    # That a validator reproduces its own gradient says nothing about other hosts.
    crossed = [one for auditor, one in results.controls.items() if one.rank != auditor]
    compared = [*findings.values(), *results.witnesses, *crossed]
    evidence.add(rules.count, [(one.rank, one.error > TOLERANCE) for one in compared])
    rules.reproduced |= any(one.error <= TOLERANCE for one in results.witnesses)
    ruling = rules.decide(
        validators,
        candidates,
        findings,
        results.controls,
        most_fail=evidence.most_fail(candidates, controlled=bool(crossed)),
        unproven=[rank for rank in failed.values() if not evidence.singles_out(rank)],
    )
    for rank in screening.leaving:
        evidence.forget(rank)

    verified = {one.rank for one in findings.values()}.difference(failed.values())
    unsound = failures(results.controls, CONTROL_TOLERANCE)
    if ruling.dismissed and len(unsound) < len(results.controls):  # the others can still judge
        failed = {auditor: rank for auditor, rank in failed.items() if auditor not in unsound}
    unverified = {*failed.values(), *screening.explained}
    rules.audited -= unverified  # so that their work can soon be verified again
    return Outcome(screening, ruling, verified - unverified, unverified)
