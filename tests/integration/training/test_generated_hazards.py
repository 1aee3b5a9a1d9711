"""Seeded programs with bad batches, corrupted weights, skips and edited resumes, each while ranks
are absent; `make suite NAME=programs` runs 200 of them."""

import dataclasses

import hazard_runs
import pytest
import tiers
from cluster import SOAK
from hazard_program import MUTANTS, Program

pytestmark = pytest.mark.timeout(200)

IN_CI = [0, 1, 2]
NOTICED_BY = {
    "a spoiled step is skipped": Program(bad_steps=[8]),
    "a ruined state is not saved": Program(hazard="nan_weight", hazard_at=15),
    "a ruined rank is no donor": Program(replicas=3, hazard="flip"),
    "absent ranks are saved": Program(loop="reader"),
    "a state belongs to its layout": Program(layout="hsdp", next_layout="tp"),
    "shared batches are compared": Program(layout="tp", next_layout="tp", hazard="misread"),
    "a resume matches by name": Program(edit="order"),
    "a substitute discards its step": Program(replicas=3, hazard="broadcast", dies_at=5),
    "a skipped step counts": Program(skip="dropped", skipped=[7, 8]),
}


@pytest.mark.parametrize("seed", tiers.cases(range(200 if SOAK else 12), ci=IN_CI))
def test_a_program_matches_its_replay_or_is_refused(seed, tmp_path):
    program = Program.draw(seed)
    print(program)
    print(hazard_runs.check(program, tmp_path))


@pytest.mark.nightly
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_program_fails_without_an_invariant(mutant, tmp_path_factory):
    program = NOTICED_BY[mutant]
    assert hazard_runs.check(program, tmp_path_factory.mktemp("whole")) == "matched"
    with pytest.raises(AssertionError):
        mutated = dataclasses.replace(program, mutant=mutant)
        hazard_runs.check(mutated, tmp_path_factory.mktemp("mutated"))
