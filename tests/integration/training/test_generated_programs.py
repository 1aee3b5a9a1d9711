"""Seeded training programs through faults; `make suite NAME=programs` runs 300 of them."""

import generated_runs
import pytest
import tiers
from cluster import SOAK
from generated_program import Program

pytestmark = [pytest.mark.timeout(150), pytest.mark.filterwarnings("ignore:torch.distributed is")]
IN_CI = [2, 5, 6]  # a restart, a freeze and a death


@pytest.mark.parametrize("seed", tiers.cases(range(300 if SOAK else 12), ci=IN_CI))
def test_a_program_matches_its_replay(seed, tmp_path):
    program = Program.draw(seed)
    print(program)
    generated_runs.check(program, tmp_path)
