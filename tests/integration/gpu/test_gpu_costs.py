"""The counts of `make gpu-costs` meet their targets."""

import gpu_costs
import gpu_costs_beside_nccl
import gpu_costs_rows
import pytest
import tiers
from gpu_costs_buckets import Shape
from gpu_ranks import HOST_COUNTS


def buckets_on_two_hosts():
    return gpu_costs_rows.bucket_counts(Shape(hosts=2, gpus=4))


MEASUREMENTS = list(gpu_costs.MEASUREMENTS)
CHEAP = [gpu_costs.one_host, gpu_costs.synchronizations, gpu_costs.launches]
CHEAP += [gpu_costs_beside_nccl.sharded_steps, gpu_costs_beside_nccl.ddp_steps]
if 2 in HOST_COUNTS:
    MEASUREMENTS += [buckets_on_two_hosts, gpu_costs_rows.gpu_direct]
    CHEAP += [buckets_on_two_hosts]


@pytest.mark.stand_in
@pytest.mark.timeout(180)
@pytest.mark.parametrize("measure", tiers.cases(MEASUREMENTS, ci=CHEAP))
def test_a_target_is_met(measure):
    costs = measure()
    assert costs[0].value > 0, "the stand-in has counted nothing"
    assert [cost for cost in costs if not cost.is_met()] == []
