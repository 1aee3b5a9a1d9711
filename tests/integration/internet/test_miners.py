"""Jobs with validators and miners, with the real commands on loopback."""

import json
import os
import re
import signal

import pytest
from volunteers import SCRIPT, Volunteers, steps, trains_with

pytestmark = pytest.mark.timeout(300)


def test_a_majority_of_miners_decides_nothing_and_stops_without_the_validator(tmp_path):
    with Volunteers(tmp_path, [SCRIPT.with_name("miners_script.py"), tmp_path]) as job:
        founder = job.found("--slots", 5, "--wait-for", 3)
        job.issue(3, "absent")
        anna = job.admit(1, "anna", role="miner")
        ben = job.admit(2, "ben", role="miner")
        for member in (founder, anna):
            member.says("weights [2.0, 0.0, 2.0, 2.0, 0.0]")
        founder.says("rank 2, 3 had drifted")
        assert ben.ends() == 2 and "the validators have convicted it" in ben.text()
        founder.crash_rank()
        assert anna.ends() == 2 and "no validator of the group is left" in anna.text()


@pytest.mark.quick
def test_a_miner_joins_and_follows_the_next_validator(tmp_path):
    with Volunteers(tmp_path, saves=True) as job:
        founder = job.found("--slots", 5)
        miner = job.admit(1, "anna", role="miner")
        validator = job.admit(2, "ben", role="validator")
        trains_with(miner, 0, 1, 2)
        founder.crash_rank()
        for _ in range(4):  # enough steps for a checkpoint
            trains_with(miner, 1, 2)
        job.finish(miner, validator)
    assert list(tmp_path.glob("saved2/*step*")) and not list(tmp_path.glob("saved1/*step*"))


def test_miners_join_fail_and_return_without_a_link_to_each_other(tmp_path):
    with Volunteers(tmp_path, patience=5) as job:
        founder = job.found("--slots", slots := 64)
        job.issue(1, "anna", role="miner")
        job.issue(2, "ben", role="miner")
        anna = job.join(1)
        trains_with(anna, 0, 1)
        ben = job.join(2)
        trains_with(anna, 0, 1, 2)
        ben.crash_rank()
        trains_with(anna, 0, 1)
        ben.ends()
        ben = job.join(2)
        trains_with(ben, 0, 1, 2)
        os.kill(ben.rank_pid(), signal.SIGSTOP)
        trains_with(anna, 0, 1)
        os.kill(ben.rank_pid(), signal.SIGCONT)
        ben.says("was evicted and will rejoin")
        trains_with(ben, 0, 1, 2)
        job.finish(founder, anna, ben)
    assert {line["links"] for miner in (anna, ben) for line in steps(miner)} == {1}
    assert steps(ben)[-1]["group"] == [0, 1, 2]
    # A view change gathers no row that has a number for each slot.
    assert 0 < max(line["largest_gather"] for line in steps(anna)) < 8 * slots


def test_miners_get_only_the_links_and_the_bytes_that_they_use(tmp_path):
    with Volunteers(tmp_path, [SCRIPT.with_name("traffic_script.py"), tmp_path]) as job:
        job.found("--slots", 5, "--wait-for", 5)
        guests = [("anna", 1, "validator"), ("ben", 1, "miner"), ("cleo", 2, "miner")]
        for host, guest in enumerate(guests, 1):
            job.issue(host, *guest)
        for host in (1, 2, 3):
            job.join(host)
        statuses = [command.ends() for command in job.commands]
        text = "".join(command.text() for command in job.commands)
    assert statuses[0] == statuses[3] == 0
    assert all("killed by SIGKILL" in command.text() for command in job.commands[1:3])
    found = dict(map(json.loads, re.findall(r"found (\[.*\])", text)))
    # At first, after host_group(), and after a strict collective.
    assert [found[rank]["links"] for rank in (2, 3)] == [[2, 2, 4], [2, 3, 4]]
    assert found[2]["ids"] == [f"invitation {serial}" for serial in (0, 1, 2, 3, 3)]
    assert 100_000 < found[2]["report"] < 101_000
    assert found[2]["checkpoint"] < 5_000 and found[1]["checkpoint"] > 400_000
