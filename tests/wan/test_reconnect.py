"""A member behind a home router continues in the same process after its connections break."""

import time

import pytest

from bench.bed.internet import Bed, Link
from bench.bed.job import Job


@pytest.mark.timeout(180)
@pytest.mark.parametrize(
    ("fault", "offline", "limit"),
    [(Bed.reset_connections, 0, 5), (Bed.renumber, 0, 15), (Bed.renumber, 20, 15)],
    ids=["reset", "new address", "new address after an outage"],
)
def test_the_member_counts_again(fault, offline, limit):
    with Bed([Link(100, 100, 10)] * 4, nat=[3]) as bed:
        job = Job(bed, mib=1, compute=0)  # Without computation, the fault interrupts an average.
        resumed = job.reach(6, members=4, host=3)[-1]["link"].get("resumed", 0)
        if offline:
            bed.tell("cut 3 1")
            until = time.monotonic() + offline
            job.wait(lambda: job.steps(0, until), offline + 10, "steps during the outage")
            assert job.steps(0)[-1]["counted"] == 3
        fault(bed, 3)
        bed.tell("cut 3 0")
        online = time.monotonic()
        steps = job.reach(4, members=4, host=3, seconds=45)
        job.verify()
        # The first step may have been almost complete before the fault.
        assert steps[1]["end"] - online <= limit, job.log()
        assert steps[-1]["link"]["resumed"] >= resumed + 3
        assert not job.ended(), job.log()
