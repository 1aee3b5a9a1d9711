"""The generated training programs on GPUs; `make suite NAME=programs` runs 100 of them."""

import dataclasses

import generated_runs
import pytest
import tiers
from cluster import SOAK
from generated_program import Program
from gpu_ranks import HOST_COUNTS

pytestmark = [pytest.mark.timeout(150), pytest.mark.filterwarnings("ignore:torch.distributed is")]


@pytest.mark.parametrize("seed", tiers.cases(range(100 if SOAK else 5), ci=[4]))
def test_a_program_matches_its_replay(seed, tmp_path):
    program = Program.draw_for_gpus(seed)
    program = dataclasses.replace(program, hosts=min(program.hosts, max(HOST_COUNTS)))
    print(program)
    generated_runs.check(program, tmp_path)
