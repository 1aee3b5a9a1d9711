"""Report.algorithm names the algorithm that ran."""

import pytest
from cluster import Cluster
from device_ranks import NAMES
from test_device import Devices
from test_fast_path import TOOLS

pytestmark = pytest.mark.quick

USED = """
def used(numel, async_op):
    tensor = torch.full((numel,), rank + 1.0)
    work = dist.all_reduce(tensor, async_op=async_op)
    if work:
        work.wait()
    assert tensor.unique().tolist() == [3]
    return papilio.last_report().algorithm
"""


@pytest.mark.parametrize(
    ("mode", "names"),
    [("consistent", ["butterfly"] * 2), ("strict", ["strict_direct", "strict_striped"])],
)
def test_reports_name_the_algorithm(mode, names):
    with Cluster(2, mode=mode, transport="ucx") as ranks:
        assert ranks.run(USED + "result = [used(k, True) for k in (8, 70_000)]") == [names] * 2
    with Cluster(2, mode=mode) as ranks:
        for asynchronous in ("False", "True", "rank == 0"):
            calls = f"result = [on_fast_path(lambda: used(k, {asynchronous})) for k in (8, 70_000)]"
            assert ranks.run(TOOLS + USED + calls) == [["fast_path", "pairwise"]] * 2
        assert ranks.run("dist.barrier(); result = papilio.last_report().algorithm") == [""] * 2


def test_host_backend_off_reduces_in_host_memory():
    begin = """
import device_under_test as dev
options = papilio.Options(host_backend="off")
dist.init_process_group(f"cpu:papilio,{dev.NAME}:papilio", pg_options=options)
"""
    source = """
tensors = [torch.full((20_000,), float(rank + k)).to(dev.NAME) for k in range(40)]
for tensor in tensors:
    dist.all_reduce(tensor)
result = [tensor.cpu().unique().item() for tensor in tensors], papilio.last_report().algorithm
"""
    with Devices(2, begin) as ranks:
        for values, algorithm in ranks.run(NAMES + source):
            assert values == list(range(1, 80, 2)) and algorithm in ("butterfly", "pairwise")
