"""Members that leave after SIGTERM cast no suspicion on the data that they have held."""

import preempted_job
import pytest
import tiers
from cluster import Cluster

SEEDS = [range(50), *(range(first, first + 150) for first in range(50, 500, 150))]


def simulate(first, end, diloco):
    return preempted_job.simulate(range(first, end), diloco)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("diloco", [False, True])
@pytest.mark.parametrize("seeds", tiers.cases(SEEDS, ci=SEEDS[:1]), ids=str)
def test_no_sample_is_skipped(seeds, diloco):
    with Cluster(1, init=False) as ranks:  # the fakes replace parts of the package
        ((failures, departures),) = ranks.apply(
            simulate, seeds.start, seeds.stop, diloco, timeout=280
        )
    assert not failures
    assert departures > 3 * len(seeds)
