"""The verdict on a synchronous step, by the rules alone and within simulated jobs."""

import drawn_steps
import mutants
import pytest
from cluster import Cluster


@pytest.mark.quick
def test_all_members_reach_the_right_verdict():
    failure, counts = drawn_steps.simulate(range(40))
    assert failure is None
    assert len(counts) == 25 and min(counts.values()) >= 3, counts


@pytest.mark.parametrize("rule", mutants.STEP_MUTANTS)
def test_the_drawn_steps_notice_each_disabled_rule(rule):
    failure = mutants.first_failure_of_step(rule)
    assert failure and mutants.STEP_MUTANTS[rule][-1] in failure, failure


def simulate():
    return mutants.spoiled_jobs_with_and_without_skips(range(40))


def test_no_member_applies_a_spoiled_step_amid_deaths_and_freezes():
    with Cluster(1, init=False) as ranks:  # the fakes replace parts of the package
        ranks[0].begin(simulate)
        (failure, counts), without = ranks[0].result(100)
    assert failure is None
    assert all(counts[event] > 20 for event in ("deaths", "evictions", "applied", "skipped"))
    assert all("a spoiled step is applied" in failure for failure in without)
