"""The others keep training while a restarted member downloads a large state."""

import itertools
import pathlib
import time

import pytest

from bench.bed.internet import Bed, Link
from bench.bed.invited import InvitedJob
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


@pytest.mark.timeout(900)
@pytest.mark.parametrize("members", [1, 2])
def test_rounds_continue_while_a_member_downloads_100_mb(tmp_path, members):
    script = [str(pathlib.Path(__file__).with_name("joining_member.py"))]
    with (
        Bed([Link(rate, rate, 10) for rate in [200] * members + [10]]) as bed,
        InvitedJob(bed, tmp_path, script) as job,
    ):
        job.start(members)
        first, second = job.reach(2, members, seconds=200)
        job.invite(members)
        late = job.join(members)
        job.wait(lambda: "has rejoined" in late.text(), 500, "the admission")
        admitted = next(when for when, line in late.output if "has rejoined" in line)
        job.reach(1, members + 1, host=members, seconds=200)
        job.verify()
        assert admitted - second["end"] > 80, "100 MB cannot arrive that soon at 10 Mbit/s"
        ends = [second["end"], *(one["end"] for one in job.steps(0, second["end"]))]
        gaps = [b - a for a, b in itertools.pairwise(ends) if b < admitted]
        kept = (second["end"] - first["end"]) * len(gaps) / sum(gaps)
        print(f"kept {kept:.1%} of the rounds in {admitted - ends[0]:.0f} s: {gaps}\n{job.log()}")
        assert kept >= 0.95 and len(gaps) >= (admitted - ends[0]) // 40 - 1
