"""Invited members that shard their model, with the real commands on loopback."""

import re

import pytest
from volunteers import SCRIPT, Volunteers, trains_with

from bench.bed.processes import server_with


@pytest.mark.timeout(300)
@pytest.mark.nightly
def test_sharded_members_found_a_job_join_it_and_return(tmp_path):
    server_with("torch.distributed.fsdp", "pytest")  # Each of the seven ranks imports them.
    script = ["--restarts", 1, SCRIPT.with_name("sharded_script.py"), tmp_path / "stop"]
    with Volunteers(tmp_path, script, saves=True) as job:
        founder = job.found("--slots", 6, "-n", 2)
        trains_with(founder, 0, 1)
        plain = job.admit(1, "anna", role="validator")
        miner = job.admit(2, "ben", ranks=2, role="miner")
        trains_with(miner, 0, 1, 2, 3, 4)
        founder.crash_rank()
        trains_with(plain, 2, 3, 4)
        founder.says("has rejoined")
        trains_with(founder, 0, 1, 2, 3, 4)
        (tmp_path / "miss4").touch()  # as if it had moved to the founder before it had a result
        miner.says("fetches the state again")
        trains_with(founder, 0, 1, 2, 3, 4)
        (tmp_path / "stop").touch()
        assert [one.ends() for one in (founder, plain, miner)] == [0] * 3
        states = re.findall(r"final state: (\d+)", founder.text() + plain.text() + miner.text())
    assert states == states[:1] * 5
    assert all(list(tmp_path.glob(f"saved{host}/*step*")) for host in (0, 1))
