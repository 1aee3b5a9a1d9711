"""Members that leave after SIGTERM cast no suspicion on the data that they have held."""

import preempted_job
import pytest
import tiers
from cluster import Cluster


def simulate(count, diloco):
    return preempted_job.simulate(range(count), diloco)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("diloco", [False, True])
@pytest.mark.parametrize("count", tiers.cases([50, 500], ci=[50]))
def test_no_sample_is_skipped(count, diloco):
    with Cluster(1, init=False) as ranks:  # the fakes replace parts of the package
        ((failures, departures),) = ranks.apply(simulate, count, diloco, timeout=280)
    assert not failures
    assert departures > 3 * count
