"""Seeded programs with evaluations, gathers and sharded updates through a death; `make suite
NAME=programs` runs 200 of them."""

import dataclasses

import absence_program
import pytest
import tiers
from absence_program import RANKS, Program
from cluster import SOAK, Cluster, Zygote
from patience import LONG_PATIENCE

pytestmark = pytest.mark.timeout(120)


def check(program, **options):
    """Returns "matched" or "refused". A refusal must come exactly where the replay expects it."""
    Zygote.get().load("absence_program")
    with Cluster(RANKS, patience=LONG_PATIENCE, **options) as ranks:
        for rank in ranks:
            rank.begin(absence_program.main, dataclasses.asdict(program))
        assert ranks[program.victim].wait(60) == -9
        results = [ranks[rank].result(60) for rank in range(RANKS) if rank != program.victim]
    expected = absence_program.replay(program)
    for result in results:
        assert ("error" in result) == ("error" in expected), result.get("error")
        assert result["evaluations"] == pytest.approx(expected["evaluations"], abs=1e-10)
        assert result["weights"].keys() == expected["weights"].keys(), result.get("error")
        for step, weights in expected["weights"].items():
            assert result["weights"][step] == pytest.approx(weights, abs=1e-10), step
    return "refused" if "error" in expected else "matched"


@pytest.mark.parametrize("seed", tiers.cases(range(200 if SOAK else 24), ci=range(8)))
def test_a_program_matches_its_replay_or_is_refused(seed):
    program = Program.draw(seed)
    print(program)
    print(check(program))


@pytest.mark.nightly
@pytest.mark.parametrize(
    "program",
    [
        Program(evaluates="sum"),
        Program(evaluates="gather", loop="driven"),
        Program(contrasts="live", loop="own"),
        Program(update="gather after"),
    ],
)
def test_the_replay_notices_a_substitute(program):
    check(program)
    with pytest.raises(AssertionError):
        check(program, substitute="warn")
