"""Seeded programs with parallelism inside a replica; `make suite NAME=replicas` runs 100."""

import pytest
import replica_runs
import tiers
from replica_plans import Plan

pytestmark = [pytest.mark.timeout(300), pytest.mark.filterwarnings("ignore:Detected call of")]
IN_CI = [6, 8]


@pytest.mark.parametrize("seed", tiers.cases([*range(10), 11, 14, 15], ci=IN_CI))
def test_a_program_matches_its_replay(seed, tmp_path):
    plan = Plan.draw(seed)
    print(plan)
    replica_runs.check(plan, tmp_path)


@pytest.mark.nightly
def test_whole_optimizer_state_of_sharded_parameters_stays_whole(tmp_path):
    """It reaches a restarted replica, and a resumed one whose mesh has a single row."""
    plan = Plan("hsdp", declares=False, optimizer="muon_within", resumed_replicas=1, resumed_step=9)
    assert replica_runs.check(plan, tmp_path) == "matched"


def test_per_rank_optimizer_state_does_not_resume_with_other_ranks(tmp_path):
    plan = Plan(optimizer="muon_across", fault_step=4, returns=False, resumed_replicas=1)
    assert replica_runs.check(plan, tmp_path) == "refused"
