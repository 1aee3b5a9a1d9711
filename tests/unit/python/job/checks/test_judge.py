"""The check tells bad data from a bad host, and keeps every spoiled step from being applied."""

import math
import random

import pytest

from papilio._job.checks.judge import Evidence, Judge, Row

pytestmark = pytest.mark.quick


def judge_step(judge, norms, scale=0.0):
    rows = {rank: Row(norm, scale, 7, 7) for rank, norm in enumerate(norms)}
    is_spoiled = any(norms[rank] == math.inf for rank in rows if rank not in judge.excluded)
    evidence = dict.fromkeys(rows, Evidence(is_spoiled, 0.1, [0.0]))
    return judge.judge(rows, evidence if judge.needs_evidence(rows) else {}, ()), is_spoiled


@pytest.mark.parametrize("ranks", [1, 2, 4, 16])
@pytest.mark.parametrize("share", [0.001, 0.01, 0.03])
@pytest.mark.parametrize("bad_norm", [math.inf, 1e9])
def test_bad_data_costs_its_steps_and_hardly_counts_against_a_host(ranks, share, bad_norm):
    generator = random.Random(f"{ranks} {share}")
    judge = Judge(1000.0, count=10, peak=1.0)
    excluded = 0
    for _ in range(2000):
        norms = [bad_norm if generator.random() < share else 1.0 for _ in range(ranks)]
        verdict, is_spoiled = judge_step(judge, norms)
        if bad_norm == math.inf:
            assert verdict.skip == is_spoiled
        excluded += len(judge.excluded)
        assert judge.bad_steps < 20
    assert excluded <= 0.005 * 2000 * ranks


@pytest.mark.parametrize("share", [1.0, 0.5])
def test_a_bad_host_is_excluded_among_bad_data(share):
    generator = random.Random(0)
    judge = Judge(1000.0)
    skipped = 0
    for step in range(2000):
        shares = [0.01, 0.01, share if step > 300 else 0.01]
        verdict, _ = judge_step(judge, [math.inf if generator.random() < s else 1 for s in shares])
        skipped += verdict.skip
    assert list(judge.excluded) == [2] and skipped < 100


def test_the_gradient_of_a_rank_that_was_lost_within_the_step_is_examined():
    judge = Judge(1000.0)
    judge_step(judge, [1.0, 1.0, 1.0])
    rows = dict.fromkeys([0, 1], Row(1.0, 0, 7, 7))
    assert judge.needs_evidence(rows)
    assert judge.judge(rows, dict.fromkeys(rows, Evidence(True, 0.1, [0.0])), ()).skip
    assert not judge.needs_evidence(rows)


def test_overflows_count_as_divergence_only_at_the_lowest_scale():
    judge = Judge(1000.0)
    for exponent in range(16, -5, -1):
        verdict, _ = judge_step(judge, [math.inf, math.inf], scale=2.0**exponent)
        assert not verdict.skip and not judge.excluded
    assert judge.bad_steps == 5


@pytest.mark.parametrize(("norm", "tolerance"), [(math.inf, 0.1), (1e9, 0.1), (1.0, 1e30)])
def test_of_two_replicas_the_damaged_one_is_repaired(norm, tolerance):
    judge = Judge(1000.0, count=10, peak=1.0)
    rows = {0: Row(norm, 0, 1, 7), 1: Row(1.0, 0, 2, 7)}
    evidence = {0: Evidence(True, tolerance, [9.0]), 1: Evidence(True, 0.1, [0.0])}
    assert judge.judge(rows, evidence, ()).repair == {0}


def test_of_two_replicas_an_excluded_one_is_repaired():
    judge = Judge(1000.0, count=10, peak=1.0, excluded={0: 4})
    rows = {0: Row(1.0, 0, 1, 7), 1: Row(1.0, 0, 2, 7)}
    evidence = {0: Evidence(False, 0.1, [9.0]), 1: Evidence(False, 0.1, [0.0])}
    verdict = judge.judge(rows, evidence, ())
    assert verdict.repair == {0} and not verdict.rivals
