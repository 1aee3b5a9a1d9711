"""The length of DiLoCo's rounds on links of which one is slow."""

import pathlib
import re
import statistics

import pytest

from bench.bed.internet import Bed, Link
from bench.bed.invited import InvitedJob

SCRIPT = str(pathlib.Path(__file__).with_name("paced_member.py"))
STEP_SECONDS = 0.05


def train(folder, every):
    with (
        Bed([Link(rate, rate, 10) for rate in (100, 5, 100)]) as bed,
        InvitedJob(bed, folder, [SCRIPT, every, str(STEP_SECONDS)]) as job,
    ):
        job.start(3)
        rounds = job.reach(9, 3, seconds=200)
        job.verify()
        print(job.log())
        return rounds[-4:], job.processes[0].text()


@pytest.mark.timeout(300)
def test_automatic_rounds_take_about_twice_as_long_as_their_transfer(tmp_path):
    rounds, log = train(tmp_path, "auto")
    assert 1.5 < statistics.median(one["seconds"] / one["transfer"] for one in rounds) < 3
    assert re.search(r"rounds now have \d+ steps, .* link is that of rank 1 with [3-5]", log)


@pytest.mark.timeout(300)
def test_a_job_whose_rounds_are_too_short_names_the_link(tmp_path):
    _, log = train(tmp_path, "5")
    assert 1 <= len(re.findall(r"instead of every=5, .* link is that of rank 1 with", log)) <= 2
