"""Members with unequal machines, files and arguments get the right model, and lose no work."""

import pathlib
import shutil

import pytest
import tiers
from generated_pools import draw_plan, run
from pools import Pool

from bench.bed.invited import InvitedJob

pytestmark = pytest.mark.timeout(300)


# In CI, a synchronous and a DiLoCo pool each have a late member, stop and resume.
@pytest.mark.parametrize("seed", tiers.cases([0, 2, 18, 19], ci=[18]))
def test_a_generated_pool(seed, tmp_path):
    run(draw_plan(seed), tmp_path)


def test_the_last_member_saves_if_ctrl_c_arrives_while_it_takes_a_lock(tmp_path):
    with Pool(tmp_path, diloco=True) as pool:
        pool.release()
        owner = pool.owner.start(interrupted_in_lock_at=17, seconds=0.02)
        owner.ends()
        assert "after Ctrl-C" in owner.said and "has saved" in owner.said
        assert 0 < max(owner.saved_steps()) < 20


@pytest.mark.parametrize("moment", tiers.cases(["after", "before"], ci=["after"]))
def test_a_member_exits_cleanly_if_ctrl_c_arrives_while_its_thread_starts(moment, tmp_path):
    with Pool(tmp_path, diloco=True) as pool:
        pool.release()
        owner = pool.owner.start(interrupted_in_start=moment, seconds=0.02)
        owner.ends()
        assert "after Ctrl-C" in owner.said and owner.saved_steps()
        assert "Traceback" not in owner.said and "cannot join" not in owner.said


@pytest.mark.nightly
@pytest.mark.parametrize("loop", ["batches", "own"])
def test_a_sharded_founder_saves_if_ctrl_c_arrives_within_a_step(loop, tmp_path):
    script = [pathlib.Path(__file__).with_name("interrupted_member.py"), loop, tmp_path / "saved"]
    with InvitedJob(None, tmp_path, script, env={"GLOO_SOCKET_IFNAME": "lo"}) as job:
        job.prints_failures = True
        first = job.found("-n", 2)
        assert first.ends() == 130 and "Traceback" not in first.text()
        assert len(list(tmp_path.glob("saved/*-step-*"))) == 1
        assert "after Ctrl-C" in first.text() and "cannot save" not in first.text()
        second = job.found("-n", 2)
        assert second.ends() == 0
        expected = sum(2 - 0.5**step for step in range(6))  # the momentum has survived
        assert (
            second.reports("end")
            == [{"kind": "end", "resumes": True, "weight": [[expected] * 2] * 2}] * 2
        )


@pytest.mark.nightly
def test_a_newer_checkpoint_that_turns_up_late_is_named_and_kept(tmp_path):
    with Pool(tmp_path, diloco=True) as pool:
        owner, anna = pool.owner.start(wait_for=2), pool.machine("anna").start()
        owner.wait(owner.saved_steps, "a checkpoint")
        owner.leave()
        pool.release()
        assert anna.ends() == 0
        (*_, old), (*_, new) = owner.saved_steps(), anna.saved_steps()
        pool.hold.touch()
        owner.start().trains()
        anna.start().trains()
        pool.release()
        assert (owner.ends(), anna.ends()) == (0, 0)
        assert f"resumes at step {old}" in owner.said
        assert all(f"has a checkpoint of step {new}" in one.said for one in (owner, anna))
        assert new in anna.saved_steps() and len(anna.saved_steps()) == 4
        assert len(owner.saved_steps()) == 2


def test_a_checkpoint_of_another_job_is_not_used_and_a_failed_write_is_logged(tmp_path):
    (tmp_path / "other").mkdir()
    with Pool(tmp_path / "other", diloco=True, batch=100) as other:
        other.release()
        assert other.owner.start().ends() == 0
    with Pool(tmp_path, diloco=True, batch=10) as pool:
        anna = pool.machine("anna")
        shutil.copytree(other.owner.folder / "saved", anna.folder / "saved")
        theirs = set(anna.folder.glob("saved/*"))
        owner = pool.owner.start(wait_for=2)
        anna.start().trains()
        shutil.rmtree(owner.folder / "saved")
        (owner.folder / "saved").touch()
        pool.finish(owner, anna)
        assert "does not use" in anna.said and "resumes" not in pool.transcript()
        assert theirs < set(anna.folder.glob("saved/*"))
        assert "this rank cannot write the checkpoint" in owner.said


@pytest.mark.parametrize("diloco", tiers.cases([False, True], ci=[True]))
def test_a_member_reads_only_its_own_shards(tmp_path, diloco):
    with Pool(tmp_path, diloco=diloco, data="sharded", batch=10, seconds=0.005) as pool:
        pool.release()
        members = [pool.owner.start(wait_for=2), pool.machine("anna").start()]
        pool.finish(*members)
        assert max(one.overhead() for one in members) <= 1.1
