"""The others keep training while a restarted member downloads a large state."""

import time

import pytest

from bench.bed.internet import Bed, Link
from bench.bed.job import Job

PATIENCE = 5


@pytest.mark.timeout(300)
def test_a_long_download_delays_no_step_by_a_patience():
    with Bed([Link(rate, rate, 10) for rate in (100, 100, 100, 25)]) as bed:
        job = Job(bed, mib=0.5, frozen_mib=96, compute=1)
        job.reach(4, members=4)
        job.processes[3].kill()
        job.reach(3, members=3)
        restart = time.monotonic()
        job.start(3, PAPILIO_REJOIN="1")
        back = job.reach(4, members=4, host=3, seconds=90)[0]
        job.verify()
        assert back["states"] == 1
        assert back["end"] - restart > 30, "96 MiB cannot arrive that soon at 25 Mbit/s"
        assert max(step["took"] for step in job.steps(0, restart)) <= PATIENCE, job.log()
