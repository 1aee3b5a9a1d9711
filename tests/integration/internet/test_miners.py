"""Jobs with validators and miners, with the real commands on loopback."""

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
