"""The plan of a job with two validators and two miners, on the emulated internet. Needs root."""

import json
import pathlib
import re

import pytest

from bench.bed.internet import Bed, Link
from bench.bed.invited import InvitedJob

pytestmark = pytest.mark.timeout(300)
SLOTS = 32
SCRIPT = [str(pathlib.Path(__file__).with_name("shares_script.py"))]


def plan_of_second_validator(bed, folder):
    with InvitedJob(bed, folder, SCRIPT, env={"PAPILIO_PATIENCE": 60}) as job:
        job.found("--slots", SLOTS, "--wait-for", 4)
        for host, role in ((1, "validator"), (2, "miner"), (3, "miner")):
            job.issue(host, f"host{host}", role=role)
        for host in (1, 2, 3):
            job.join(host)
        assert [command.ends() for command in job.processes.values()] == [0] * 4, job.log()
    return json.loads(re.search(r"found (\{.*\})", job.processes[1].text())[1])


def test_a_miner_that_reaches_only_the_founder_takes_no_share_away(tmp_path):
    with Bed([Link(20, 20, 5)] * 4, nat=[2, 3]) as bed:
        bed.run(3, f"ip route add prohibit {bed.address(1)}")
        found = plan_of_second_validator(bed, tmp_path)
    assert found["lanes"] == ["tls", "self", "tls", "tls relayed"]
    assert found["shares"][1] > 0 and found["shares"][2:] == [0, 0]
    assert all(found["rates"])
    assert found["bytes"] < 4 * SLOTS, "no row may have a number for each slot"


@pytest.mark.nightly
def test_a_validator_that_reaches_no_miner_directly_gets_no_share(tmp_path):
    with Bed([Link(20, 20, 5)] * 4, nat=[1, 2, 3]) as bed:
        found = plan_of_second_validator(bed, tmp_path)
    assert found["lanes"] == ["tls", "self", "tls relayed", "tls relayed"]
    assert found["shares"] == [1, 0, 0, 0]
