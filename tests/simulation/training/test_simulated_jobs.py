"""The training layer under deaths, freezes and lying miners, in virtual time."""

import collections

import pytest
import tiers
from cluster import SOAK, Cluster
from paths import TESTS

SEEDS = [range(200), *(range(first, first + 300) for first in range(200, 2000, 300))]
# Each block gets new processes, because the hooks of killed ranks keep their jobs in memory.
SEEDS += [range(first, first + 2000) for first in range(2000, 40_000, 2000)] * SOAK
# The fakes replace parts of the package, so they get processes of their own.
IMPORT = f"import sys; sys.path.insert(0, {str(TESTS / 'simulation/training')!r})\n"


@pytest.mark.timeout(900 if SOAK else 300)
@pytest.mark.parametrize("seeds", tiers.cases(SEEDS, quick=SEEDS[:1]), ids=str)
def test_survivors_decide_alike_count_each_sample_once_and_end(seeds):
    source = f"""
import simulated_job
with simulated_job.fakes():
    result = simulated_job.simulate({seeds}[rank::n])
"""
    with Cluster(2, init=False) as ranks:
        results = ranks.run(IMPORT + source, timeout=880)
    assert [failure for failure, _ in results] == [None, None]
    counts = sum((collections.Counter(some) for _, some in results), collections.Counter())
    assert counts["jobs"] == len(seeds)
    for event in ("deaths", "evictions", "lies", "joins", "rounds", "lines of ledgers"):
        assert counts[event] > len(seeds) / 2, event
    assert counts["departures"] > len(seeds) / 20


def test_the_simulation_notices_each_disabled_rule():
    source = """
import mutants
result = [[rule, mutants.first_failure(rule), one[-1]] for rule, one in mutants.MUTANTS.items()]
"""
    with Cluster(1, init=False) as ranks:
        for rule, failure, expected in ranks[0].run(IMPORT + source, timeout=280):
            assert failure and failure.startswith("seed ") and expected in failure, rule
