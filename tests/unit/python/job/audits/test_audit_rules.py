"""The pure rules of audits, and those of the continuous check among miners."""

import math
import random
import statistics

import torch

from papilio._job.audits.distance import relative_error
from papilio._job.audits.rules import AuditRules, Finding
from papilio._job.checks.judge import Evidence, Judge, Row

VALIDATORS = (0, 1, 2)


def simulate(seed, fails, steps, reducers=VALIDATORS):
    """``fails(rules, auditor, rank)`` decides each comparison. Returns the convictions' steps."""
    rules, secret, miners, convicted = AuditRules(), random.Random(seed), [3, 4, 5, 6, 7], {}

    def compare(targets):
        return {v: Finding(rank, float(fails(rules, v, rank))) for v, rank in targets.items()}

    for rules.count in range(1, steps):
        if secret.random() < rules.rate(miners):
            findings = compare({v: rules.target(v, miners, secret) for v in reducers})
            ring = {v: (v + 1) % 3 for v in VALIDATORS if rules.needs_controls(findings)}
            for rank in rules.decide(VALIDATORS, miners, findings, compare(ring)).convicted:
                convicted[rank] = rules.count
                miners.remove(rank)
    return convicted


def mean_survival(start):
    def fails(rules, _, rank):
        return rank > 4 and rules.count > start

    runs = [simulate(seed, fails, 1500) for seed in range(200)]
    assert all(run.keys() == {5, 6, 7} for run in runs)
    return statistics.mean(step - start for run in runs for step in run.values())


def test_three_cheaters_among_five_miners_are_out_after_150_steps_on_average():
    assert mean_survival(start=0) < 40
    assert mean_survival(start=300) < 150


def test_behaving_while_under_suspicion_does_not_help():
    assert simulate(0, lambda rules, _, r: r == 5 and r not in rules.suspects, 2000).keys() == {5}


def test_a_minority_of_validators_convicts_nobody():
    assert not simulate(0, lambda _, auditor, rank: auditor == 1 and rank > 2, 20_000)


def test_validators_without_a_share_do_not_block_a_conviction():
    assert simulate(0, lambda *them: them[2] == 5, 2000, reducers=[1]).keys() == {5}


def test_nobody_is_convicted_while_a_validators_work_cannot_be_reproduced():
    assert not simulate(0, lambda *them: them[2] >= 2, 2000)


def test_a_conviction_needs_three_recent_steps_and_proof_that_honest_work_passes():
    def convicts(counts, controlled=0):
        rules = AuditRules()
        for rules.count in counts:
            ruling = rules.decide([1], [5], {1: Finding(5, math.inf)}, {1: Finding(controlled, 0)})
        return bool(ruling.convicted)

    assert convicts([1, 2, 3])
    assert not convicts([1, 2])
    assert not convicts([1, 2, 6000])
    assert not convicts([1, 2, 3], controlled=1)


def test_the_error_of_tiny_and_of_broken_gradients():
    ones = torch.ones(400)
    assert relative_error([(-ones, ones)], floor=1) == 2
    assert relative_error([(ones * 1e-9, ones * 0)], floor=1) < 1e-6
    assert relative_error([(ones * 0, ones * 0)], floor=0) == 0
    assert relative_error([(ones * math.nan, ones)], 1, "int8") == math.inf


def test_a_majority_of_miners_cannot_turn_the_check_against_validators():
    draw, judge = random.Random(0), Judge(1000.0)
    nonsense = [math.inf, -math.inf, 1e300, -1.0, 0.0, 1e-300, 7.0]
    for _ in range(500):
        lie = Row(*draw.choices(nonsense, k=4))
        forged = Evidence(True, draw.choice(nonsense), [draw.choice(nonsense)])
        rows = dict(enumerate([lie] * 3 + [Row(1, 0, 7, 7)] * 2))
        evidence = dict(enumerate([forged] * 3 + [Evidence(False, 0.1, [0])] * 2))
        verdict = judge.judge(rows, evidence, (), miners={0, 1, 2}, clipped=True)
        assert not verdict.skip and verdict.scale is None and judge.peak == 1
        assert not {3, 4} & {*verdict.repair, *judge.excluded}
    assert judge.terms.keys() == {0, 1, 2}
