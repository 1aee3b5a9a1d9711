"""One short training of `make trainings`."""

import ordeal
import pytest

from bench.bed import network


@pytest.mark.timeout(180)
@pytest.mark.parametrize("hosts", [1] if network.unavailable() else [2])
def test_replicas_stay_equal_through_one_fault_after_the_other(hosts):
    """The partition is so long that both sides take the other host for gone; all come back."""
    times = {"patience": 2, "pace": 0.03, "stops": (3,), "busy": 3.5, "partition": 17}
    assert ordeal.run(ordeal.Plan("batchnorm", 4, hosts, attached=True, **times))["ended"] == 3
