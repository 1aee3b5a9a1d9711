"""The counts of `make gpu-costs` meet their targets."""

import gpu_costs
import pytest
import tiers

CHEAP = [gpu_costs.one_host, gpu_costs.synchronizations]


@pytest.mark.stand_in
@pytest.mark.timeout(180)
@pytest.mark.parametrize("measure", tiers.cases(gpu_costs.MEASUREMENTS, ci=CHEAP))
def test_a_target_is_met(measure):
    costs = measure()
    assert costs[0].value > 0, "the stand-in has counted nothing"
    assert [cost for cost in costs if cost.value > cost.most] == []
