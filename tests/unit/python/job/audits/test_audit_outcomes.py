"""The pure rules that rule out honest causes, withhold pay and deal batches again."""

import random
import statistics

import pytest

from papilio._job.audits import outcomes
from papilio._job.audits.causes import Conditions, describe, screen
from papilio._job.audits.evidence import Evidence, witnesses
from papilio._job.audits.rules import AuditRules, Finding
from papilio._job.audits.trail import Trail
from papilio._ledger import bans

USUAL, BF16, EVAL = Conditions(), Conditions(precision=1), Conditions(modes=1)


def simulate(seed, validators, miners, steps, cheats=lambda *_: False, noise=0.0, odd=None):
    """Returns the steps of the convictions, and the share of each miner's steps that is paid.

    With probability ``noise``, a host does not compute the same as the others in a step, although
    it can repeat its own result. ``odd`` has the conditions that members report.
    """
    rules, evidence, trail, draw = AuditRules(), Evidence(), Trail(), random.Random(seed)
    validators, miners = list(range(validators)), list(range(validators, validators + miners))
    convicted, paid = {}, dict.fromkeys(miners, 0)

    def compare(auditor, rank):
        own, other = (
            random.Random(hash((seed, rules.count, host, rank))).random() < noise
            for host in (auditor, rank)
        )
        return Finding(rank, float(auditor != rank and (own or other or cheats(rules, rank))))

    for rules.count in range(1, steps + 1):
        unverified = trail.on_step(0, dict.fromkeys(miners, 1), {})
        paid |= {rank: paid[rank] + 1 for rank in miners if rank not in unverified}
        if draw.random() >= rules.rate(miners):
            continue
        findings = {v: compare(v, rules.target(v, miners, draw)) for v in validators}
        results = outcomes.Results(findings)
        if rules.needs_controls(findings) or rules.suspects:
            results.controls = {v: compare(v, (v + 1) % len(validators)) for v in validators}
            others, place = (
                sorted(set(miners) - {one.rank for one in findings.values()}),
                draw.random(),
            )
            for v in validators:
                results.witnesses += [
                    compare(v, r) for r in witnesses(others, validators, v, place)
                ]
            results.conditions = dict.fromkeys(validators + miners, USUAL) | (odd or {})
        outcome = outcomes.decide(rules, evidence, results, validators, miners, trail.leaving)
        trail.leaving |= outcome.screening.leaving  # here, nobody does
        for rank in outcome.verified:
            trail.on_pass(rank)
        for rank in outcome.unverified:
            paid[rank] -= trail.on_failure(rank, ())[0]
        for rank in outcome.ruling.convicted:
            convicted[rank] = rules.count
            evidence.forget(rank)
            miners.remove(rank)
    return convicted, {rank: number / steps for rank, number in paid.items()}


@pytest.mark.parametrize(("validators", "miners"), [(1, 1), (1, 2), (1, 5), (2, 1), (3, 5)])
@pytest.mark.parametrize("noise", [0.02, 0.1, 0.3])
def test_batches_that_nobody_can_repeat_convict_nobody(validators, miners, noise):
    runs = [simulate(seed, validators, miners, 600, noise=noise) for seed in range(5)]
    assert not any(convicted for convicted, _ in runs)
    assert min(share for _, paid in runs for share in paid.values()) < 1


@pytest.mark.parametrize(("validators", "miners", "cheaters"), [(1, 2, 1), (2, 1, 1), (3, 5, 3)])
def test_steady_cheaters_are_convicted_and_were_never_paid(validators, miners, cheaters):
    guilty = set(range(validators, validators + cheaters))
    runs = [simulate(seed, validators, miners, 300, lambda _, r: r in guilty) for seed in range(20)]
    for convicted, paid in runs:
        assert convicted.keys() == guilty
        assert paid == {rank: rank not in guilty for rank in paid}
    assert statistics.mean(step for convicted, _ in runs for step in convicted.values()) < 80


def test_behaving_while_under_suspicion_earns_little_and_ends_in_a_conviction():
    convicted, paid = simulate(0, 3, 5, 2000, lambda rules, r: r == 5 and r not in rules.suspects)
    assert convicted.keys() == {5} and paid[5] * 2000 < convicted[5] / 2


@pytest.mark.parametrize(("validators", "miners", "failing"), [(1, 2, 2), (1, 5, 3), (3, 5, 4)])
def test_if_most_miners_fail_they_are_neither_convicted_nor_paid(validators, miners, failing):
    ranks = range(validators, validators + failing)
    convicted, paid = simulate(0, validators, miners, 1000, lambda _, rank: rank in ranks)
    assert not convicted and paid == {rank: rank not in ranks for rank in paid}


def test_an_excuse_holds_only_for_a_member_that_leaves():
    convicted, paid = simulate(0, 1, 2, 200, lambda _, rank: rank == 2, odd={2: BF16})
    assert convicted.keys() == {2} and paid == {1: 1, 2: 0}


@pytest.mark.parametrize(
    ("conditions", "validators", "passing", "expected"),
    [
        ([USUAL, USUAL, USUAL], [0], [], "strike"),
        ([USUAL, USUAL, BF16], [0], [], "leaves"),
        ([EVAL, USUAL, USUAL], [0], [], "unverified"),
        ([USUAL, BF16, BF16, USUAL], [0], [1], "leaves"),  # the others with bf16 pass
        ([EVAL, USUAL, USUAL], [0, 1], [], "left to rank 1"),
    ],
)
def test_other_conditions_prevent_a_strike(conditions, validators, passing, expected):
    by_rank = dict(enumerate(conditions))
    miners = by_rank.keys() - validators
    found = screen({0: Finding(2, 1.0)}, by_rank, validators, miners, passing)
    assert (bool(found.findings), found.explained, found.leaving) == {
        "strike": (True, {}, set()),
        "leaves": (False, {2: 0}, {2}),
        "unverified": (False, {2: 0}, set()),
        "left to rank 1": (False, {}, set()),
    }[expected]
    assert bool(describe(by_rank, 2, 0)) == (expected != "strike")


def test_batches_since_the_last_passed_audit_are_dealt_again_but_not_for_ever():
    trail = Trail()
    for item in (0, 1, 2, 3):
        assert trail.on_step(0, {7: 8}, {7: [item]}) == {}
        if item == 0:
            trail.on_pass(7)
    assert trail.on_failure(7, [3]) == (24, [3])
    assert trail.on_step(0, {7: 8}, {7: [3]}) == {7: 8}
    assert trail.on_failure(7, [3]) == (0, [])
    rounds = [trail.on_removal(7)]
    while rounds[-1]:
        trail.on_step(0, {}, {7: rounds[-1]})
        rounds.append(trail.on_removal(7))
    assert rounds == [[1, 2, 3], [1, 2, 3], [1, 2], []]
    trail.on_step(1, {}, {7: [3]})
    assert trail.on_removal(7) == [3]


def test_a_pardon_lifts_only_earlier_convictions_from_whichever_source():
    first, second = "2030-01-01T00:00:00Z", "2030-01-02T00:00:00Z"
    old, new = {"a": bans.reason("failed", None)}, {"a": bans.reason("failed", first)}
    assert bans.standing({"b": first}, old) == old
    assert bans.standing({"a": first}, old) == {}
    assert bans.standing({"a": first}, new, old) == bans.standing({"a": first}, old, new) == new
    assert bans.standing(bans.latest({"a": second}, {"a": first}), old, new) == {}
