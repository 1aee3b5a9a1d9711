"""One short training of `make suite NAME=trainings`."""

import ordeal
import pytest
from patience import SHORT_PATIENCE
from tiers import cases

from bench.bed import network


@pytest.mark.parametrize("partition", cases([4, 17], ci=[4]))
@pytest.mark.parametrize("hosts", [1] if network.unavailable() else [2])
def test_replicas_stay_equal_through_one_fault_after_the_other(hosts, partition):
    """After the longer partition, both sides take the other host for gone. All come back."""
    times = {"patience": SHORT_PATIENCE, "pace": 0.03, "stops": (4,), "busy": 4}
    plan = ordeal.Plan("batchnorm", 4, hosts, attached=True, partition=partition, **times)
    assert ordeal.run(plan)["ended"] == 3
