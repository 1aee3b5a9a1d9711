"""Audits in a job with invitations, with the real commands on loopback."""

import pytest
from volunteers import SCRIPT, Volunteers

pytestmark = pytest.mark.timeout(180)


def test_a_lying_miner_harms_nobody_and_stays_banned_after_its_restart(tmp_path):
    script = SCRIPT.with_name("audited_script.py")
    with Volunteers(tmp_path) as job:
        flags = ("--start", "--slots", 3, "--listen", job.port, "--wait-for", 3)
        founder = job.command(0, "run", *flags, script)
        founder.says("papilio invite")
        honest = job.command(1, "run", "--join", job.invite("anna", role="miner"), script)
        invitation = job.invite("ben", role="miner")
        for host in (2, 3):  # the second host has a new key
            liar = job.command(host, "run", "--join", invitation, script)
            assert liar.status() == 2 and "the validators have banned it" in liar.text
        honest.says("['invitation 2']")
        assert "rank 2 has NaN or Inf" in founder.text and "is skipped" not in founder.text
        assert founder.text.count("is convicted") == 1 and founder.process.poll() is None
