"""Real validators and miners under stops, lost disks and lies, in virtual time."""

import pytest
import tiers
from cluster import Cluster
from lies import FIELDS
from mined_plan import Ending, plan_with_missed_result
from mutants import PAY_MUTANTS
from paths import TESTS

pytestmark = pytest.mark.timeout(900)

# A larger block of jobs can exceed the timeout on a busy machine.
JOBS = [range(20), *(range(first, first + 95) for first in range(20, 400, 95))]
FUZZED_JOBS = [range(6), range(6, 100)]
RULES = list(PAY_MUTANTS)


def evaluate(expression):
    """The fakes replace parts of the package, so they get a process of their own."""
    source = f"""
import sys
sys.path.insert(0, {str(TESTS / "simulation/training")!r})
import mined_job, mined_plan, mutants
with mined_job.fakes():
    result = {expression}
"""
    with Cluster(1, init=False) as ranks:
        return ranks[0].run(source, timeout=880)


@pytest.mark.parametrize("seeds", tiers.cases(JOBS, ci=JOBS[:1]), ids=str)
def test_honest_work_is_paid_once_however_the_job_stops(seeds):
    failure, counts = evaluate(f"mined_job.simulate({seeds})")
    assert failure is None
    assert counts["paid miners"] > len(seeds) / 2
    events = ["Ctrl-C of the job", "kill of the job", "resumes", "passed audits"]
    assert counts.keys() >= {*events, *(ending.value for ending in Ending)}


@pytest.mark.parametrize("seeds", tiers.cases(FUZZED_JOBS, ci=FUZZED_JOBS[:1]), ids=str)
def test_no_value_in_a_message_harms_a_validator(seeds):
    failure, counts = evaluate(f"mined_job.simulate({seeds}, fuzzes=True)")
    assert failure is None
    assert counts["paid miners"] >= len(seeds) / 2
    assert counts["invented messages"] > 50 * len(seeds)
    assert sum(event.startswith("lies in") for event in counts) > len(FIELDS) / 2


def test_a_miner_counts_again_after_it_has_fetched_the_state_anew():
    failures, _, counts = evaluate(
        "mined_job.run_job(0, plan=mined_plan.plan_with_missed_result())"
    )
    assert not failures and counts["missed results"] == 1
    assert counts["paid samples"] > 0.4 * plan_with_missed_result().total


def test_the_rounds_go_on_after_one_that_the_validator_has_missed_for_a_replay():
    failures, _, counts = evaluate("mined_job.run_job(0, plan=mined_plan.plan_with_paused_miner())")
    assert not failures and counts["failed audits"] > 1


def test_all_data_of_a_convicted_miner_is_dealt_again():
    failures, _, counts = evaluate("mined_job.run_job(1, plan=mined_plan.plan_with_convictions())")
    assert not failures and counts["convictions"] == 2
    assert not counts.get("samples without honest work")


def test_a_seed_decides_the_whole_job():
    first, _, again = evaluate("[mined_job.run_job(seed) for seed in (1, 2, 1)]")
    assert first == again


@pytest.mark.parametrize("rule", tiers.cases(RULES, ci=RULES[:1]))
def test_the_simulation_notices_a_disabled_rule(rule):
    assert evaluate(f"mutants.first_failure_of_pay({rule!r})")
