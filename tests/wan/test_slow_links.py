"""Healthy members stay in the job when one average takes several patiences."""

import pytest

from bench.bed.internet import Bed, Link
from bench.bed.job import Job

FAST, HOME = Link(100, 100, 10), Link(10, 100, 10)
PATIENCE = 5


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("links", "queue_ms"), [([FAST] * 3 + [HOME], 60), ([HOME] * 4, 1000)], ids=["one", "all"]
)
def test_slow_uplinks_cost_no_member_its_place(links, queue_ms):
    with Bed(links, queue_ms=queue_ms) as bed:
        job = Job(bed, mib=12)
        steps = job.reach(6, members=4, seconds=200)
        job.verify()
        assert {step["counted"] for step in job.steps(None)} == {4}, job.log()
        assert [step["step"] for step in steps] == [1, 2, 3, 4, 5, 6]
        assert min(step["took"] for step in steps) > 1.5 * PATIENCE
