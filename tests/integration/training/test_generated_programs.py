"""Seeded training programs through faults; `make programs` runs 300 of them."""

import generated_runs
import pytest
from cluster import SOAK
from generated_program import Program

pytestmark = [pytest.mark.timeout(150), pytest.mark.filterwarnings("ignore:torch.distributed is")]


@pytest.mark.parametrize("seed", range(300 if SOAK else 12))
def test_a_program_matches_its_replay(seed, tmp_path):
    program = Program.draw(seed)
    print(program)
    generated_runs.check(program, tmp_path)
