"""Invited members that shard their model, with the real commands on loopback."""

import re

import pytest
from volunteers import SCRIPT, Volunteers


@pytest.mark.timeout(300)
def test_sharded_members_found_a_job_join_it_and_return(tmp_path):
    def run(host, *flags):
        script = (SCRIPT.with_name("sharded_script.py"), tmp_path / "stop", tmp_path / f"s{host}")
        return job.command(host, "run", *flags, "--restarts", 1, *script)

    with Volunteers(tmp_path) as job:
        founder = run(0, "--start", "--slots", 6, "--listen", job.port, "-n", 2)
        founder.trains_with(0, 1)
        plain = run(1, "--join", job.invite("anna", role="validator"))
        miner = run(2, "--join", job.invite("ben", ranks=2, role="miner"))
        miner.trains_with(0, 1, 2, 3, 4)
        founder.crash_rank()
        plain.trains_with(2, 3, 4)
        founder.says("has rejoined")
        founder.trains_with(0, 1, 2, 3, 4)
        (tmp_path / "stop").touch()
        assert [one.status() for one in (founder, plain, miner)] == [0] * 3
        states = re.findall(r"final state: (\d+)", founder.text + plain.text + miner.text)
    assert states == states[:1] * 5
    assert all(list(tmp_path.glob(f"s{host}/*step*")) for host in (0, 1))
