"""Jobs with validators and miners, with the real commands on loopback."""

import json
import os
import re
import signal

import pytest
from volunteers import SCRIPT, Volunteers

pytestmark = pytest.mark.timeout(180)


def test_a_majority_of_miners_decides_nothing_and_stops_without_the_validator(tmp_path):
    script = (SCRIPT.with_name("miners_script.py"), tmp_path)
    with Volunteers(tmp_path) as job:
        flags = ("--start", "--slots", 5, "--listen", job.port, "--wait-for", 3)
        founder = job.command(0, "run", *flags, *script)
        founder.says("papilio invite")
        job.invite("absent")
        anna, ben = (
            job.command(host, "run", "--join", job.invite(name, role="miner"), *script)
            for host, name in ((1, "anna"), (2, "ben"))
        )
        for member in (founder, anna):
            member.says("weights [2.0, 0.0, 2.0, 2.0, 0.0]")
        assert "rank 2, 3 had drifted" in founder.text
        assert ben.status() == 2 and "the validators have banned it" in ben.text
        founder.crash_rank()
        assert anna.status() == 2 and "no validator of the group is left" in anna.text


def test_a_miner_joins_and_follows_the_next_validator(tmp_path):
    with Volunteers(tmp_path) as job:
        founder = job.start(saves=True)
        miner = job.join(1, job.invite("anna", role="miner"), saves=True)
        validator = job.join(2, job.invite("ben", role="validator"), saves=True)
        miner.trains_with(0, 1, 2)
        founder.crash_rank()
        for _ in range(4):  # enough steps for a checkpoint
            miner.trains_with(1, 2)
        job.finish(miner, validator)
    assert list(tmp_path.glob("saved2/*step*")) and not list(tmp_path.glob("saved1/*step*"))


def test_miners_join_fail_and_return_without_a_link_to_each_other(tmp_path):
    with Volunteers(tmp_path) as job:
        founder = job.start("--slots", slots := 64)
        invitations = [job.invite(name, role="miner") for name in ("anna", "ben")]
        anna = job.join(1, invitations[0])
        anna.trains_with(0, 1)
        ben = job.join(2, invitations[1])
        anna.trains_with(0, 1, 2)
        ben.crash_rank()
        anna.trains_with(0, 1)
        ben.status()
        ben = job.join(2, invitations[1])
        ben.trains_with(0, 1, 2)
        os.kill(ben.rank_pid(), signal.SIGSTOP)
        anna.trains_with(0, 1)
        os.kill(ben.rank_pid(), signal.SIGCONT)
        ben.says("was evicted and will rejoin")
        ben.trains_with(0, 1, 2)
        job.finish(founder, anna, ben)
    assert {line["links"] for miner in (anna, ben) for line in miner.steps()} == {1}
    assert ben.steps()[-1]["group"] == [0, 1, 2]
    # A view change gathers no row that has a number for each slot.
    assert 0 < max(line["largest_gather"] for line in anna.steps()) < 8 * slots


def test_miners_get_only_the_links_and_the_bytes_that_they_use(tmp_path):
    script = (SCRIPT.with_name("traffic_script.py"), tmp_path)
    with Volunteers(tmp_path) as job:
        flags = ("--start", "--slots", 5, "--listen", job.port, "--wait-for", 5)
        job.command(0, "run", *flags, *script).says("papilio invite")
        guests = [("anna", 1, "validator"), ("ben", 1, "miner"), ("cleo", 2, "miner")]
        for host, invitation in enumerate([job.invite(*guest) for guest in guests], 1):
            job.command(host, "run", "--join", invitation, *script)
        statuses = [command.process.wait(150) for command in job.commands]
        text = "".join(command.text for command in job.commands)
    assert statuses[0] == statuses[3] == 0
    assert all("killed by SIGKILL" in command.text for command in job.commands[1:3])
    found = dict(map(json.loads, re.findall(r"found (\[.*\])", text)))
    # At first, after host_group(), and after a strict collective.
    assert [found[rank]["links"] for rank in (2, 3)] == [[2, 2, 4], [2, 3, 4]]
    assert found[2]["ids"] == [f"invitation {serial}" for serial in (0, 1, 2, 3, 3)]
    assert 100_000 < found[2]["report"] < 101_000
    assert found[2]["checkpoint"] < 5_000 and found[1]["checkpoint"] > 400_000
