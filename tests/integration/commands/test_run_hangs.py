"""The launcher ends ranks that hang, and gives time to those that work."""

import pathlib

import pytest
import tiers
from cluster import STAND_IN, wait_until
from test_run_recovery import ALL_STEPS, SCRIPT, check_weights, flags_for, launch, steps
from test_run_spare_nodes import ATTACHED, Job, in_own_folder  # noqa: F401

pytestmark = pytest.mark.timeout(300)


@pytest.mark.parametrize("fault", tiers.cases(["keep-gil", "SIGSTOP"], ci=["keep-gil"]))
def test_an_attached_rank_whose_python_does_not_run_is_restarted(fault, monkeypatch):
    monkeypatch.setenv("BUSY_TIMEOUT", "4")
    monkeypatch.setenv("PAPILIO_PATIENCE", "4")
    with Job(1, "-n2", "--restarts=1", ATTACHED, "ddp") as job:
        first = job.await_training(1, 0)
        pathlib.Path("fault-1").write_text(fault)
        job.await_training(1, 0, other_than=first)
        job.finish(2, 0)
        assert "(busy_timeout), so it is killed" in job.log(0) and "in inject_fault" in job.log(0)


@pytest.mark.parametrize("fault", tiers.cases(["block", "stop", "keep-gil"], ci=["block"]))
def test_a_hung_rank_of_an_unmodified_script_counts_as_lost(fault):
    flags = [*flags_for("file"), "--hang-timeout=4"]
    log = launch(flags, "--kill=1:13", f"--fault={fault}", ranks=2)
    assert "(--hang-timeout), so it is killed" in log and "in die_once" in log, log
    assert steps() == ALL_STEPS, log
    check_weights(lacking=7, absent=(1,), ranks=2)


@pytest.mark.nightly
def test_a_hang_is_found_on_the_stand_in_for_cuda(monkeypatch):
    monkeypatch.setenv("LD_PRELOAD", STAND_IN)
    flags = [*flags_for("file"), "--hang-timeout=6"]
    log = launch(flags, "--device=cuda", "--kill=1:13", "--fault=block", ranks=2)
    assert "in die_once" in log and steps() == ALL_STEPS, log


@pytest.mark.nightly
def test_a_hang_on_another_node_ends_before_the_survivors_time_out():
    fault = ["--kill=1:13", "--fault=block", "--timeout=20"]
    with Job(2, "-n1", *flags_for("file"), SCRIPT, *fault) as job:
        assert job.statuses(0, 1) == {0}
        assert "in die_once" in job.log(1) and "TCPStore" not in job.log(1)
    assert steps() == ALL_STEPS


@pytest.mark.nightly
@pytest.mark.parametrize("backend", ["papilio", "gloo"])
def test_a_hung_rank_0_restarts_all_ranks_at_the_timeout(backend, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    fault = ["--kill=0:13", "--fault=block", "--timeout=15"]
    log = launch(["--restarts=1"], "--style=finds-it", f"--backend={backend}", *fault, ranks=2)
    assert "in die_once" in log and steps() == [*range(1, 14), *range(11, 41)], log
    check_weights(ranks=2)


@pytest.mark.nightly
def test_a_rank_that_hangs_after_the_last_step_does_not_keep_the_launcher():
    log = launch([*flags_for("file"), "--hang-timeout=4"], "--kill=2:40", "--fault=block")
    assert "the others have ended, so it is killed" in log and steps() == ALL_STEPS, log


@pytest.mark.nightly
def test_a_rank_0_that_works_outlasts_the_hang_timeout():
    log = launch([*flags_for("file"), "--hang-timeout=2"], "--kill=0:13", "--fault=evaluate")
    assert pathlib.Path("predictions").exists() and "killed" not in log, log
    check_weights()


@pytest.mark.parametrize("nodes", tiers.cases([1, 2], ci=[1]))
def test_an_unmodified_script_reaches_its_checkpoint_after_sigterm(nodes):
    with Job(nodes, "-n1", "--grace=100", *flags_for("file"), SCRIPT, "--hold=13") as job:
        wait_until(lambda: 13 in steps(), 120, "step 13")
        for launcher in job.launchers.values():
            launcher.terminate()
        job.await_line(0, "train on until the next checkpoint")
        pathlib.Path("go").touch()
        assert job.statuses(*range(nodes)) == {143} and steps() == ALL_STEPS[:20]
    launch(flags_for("file"), ranks=nodes)
    assert steps() == ALL_STEPS
    check_weights(ranks=nodes, absent=())
