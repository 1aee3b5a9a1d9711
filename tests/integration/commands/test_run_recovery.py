"""`papilio run` recovers a script that knows nothing of Papilio."""

import contextlib
import json
import os
import pathlib
import signal
import subprocess
import sys

import pytest
import tiers
import torch
import torch.distributed as dist
from cluster import STAND_IN, wait_until
from timing import pause

from bench.bed import forked
from bench.bed.ports import reserved_port

pytestmark = pytest.mark.timeout(240)

SCRIPT = str(pathlib.Path(__file__).with_name("unmodified_script.py"))
RUN = [sys.executable, "-m", "papilio.run"]
RESUME = ["--resume", "--resume {checkpoint}"]
ALL_STEPS = list(range(1, 41))


@pytest.fixture(autouse=True)
def _in_own_folder(_no_foreign_settings, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PAPILIO_PATIENCE", "60")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")


def flags_for(style):
    pattern = "out/last.pt" if style == "file" else "out/step_*"
    resume = [] if style == "finds-it" else RESUME
    return ["--restarts=1", "--backend=papilio", "--checkpoints", pattern, *resume]


def launch(flags, *arguments, status=0, ranks=3):
    command = [*RUN, f"-n{ranks}", *flags, SCRIPT, *arguments]
    done = forked.run(command, capture_output=True, text=True, timeout=220)
    assert done.returncode == status, done.stderr
    return done.stderr


def steps():
    """The steps that rank 0 has applied, in order."""
    log = pathlib.Path("steps")
    return list(map(int, log.read_text().split())) if log.exists() else []


def check_weights(lacking=0, absent=(2,), ranks=3):
    """``lacking`` of the 40 steps ran without the ``absent`` ranks."""
    share = (40 - lacking) / ranks
    present = share + lacking / (ranks - len(absent))
    expected = [share if rank in absent else present for rank in range(ranks)]
    assert json.loads(pathlib.Path("result.json").read_text()) == pytest.approx(expected, abs=1e-3)


@pytest.mark.parametrize(
    "style", tiers.cases(["file", "folder", "numbered", "finds-it"], quick=["file"], ci=["folder"])
)
def test_the_survivors_reach_the_next_checkpoint_and_no_step_is_lost(style):
    log = launch(flags_for(style), "--style", style, "--kill=2:13")
    assert "killed by SIGKILL" in log and log.count("the others train on for up to") == 1, log
    assert steps() == ALL_STEPS, log
    check_weights(lacking=7)
    assert "optimizer steps 14 to 20 of start 1 ran without rank 2" in log, log
    assert not pathlib.Path("out/.papilio-recovery").exists()


def test_it_works_with_spares_and_with_a_closure():
    log = launch([*flags_for("file"), "--spares=3"], "--kill=2:13", "--closure")
    assert steps() == ALL_STEPS and "the ranks resume from out/last.pt" in log, log
    check_weights(lacking=7)


@pytest.mark.nightly
def test_it_works_on_the_stand_in_for_cuda(monkeypatch):
    monkeypatch.setenv("LD_PRELOAD", STAND_IN)
    log = launch(flags_for("file"), "--device=cuda", "--kill=1:13", ranks=2)
    assert steps() == ALL_STEPS, log
    check_weights(lacking=7, absent=(1,), ranks=2)


def test_a_save_in_the_background_is_waited_for():
    log = launch(flags_for("background"), "--style=background", "--kill=2:23")
    assert "the checkpoint is complete" in log and "incomplete" not in log, log
    resumed = int(log.partition("resume from out/step_")[2].split()[0])
    assert resumed == 30 and sorted(set(steps())) == ALL_STEPS, log
    check_weights(lacking=7)


@pytest.mark.parametrize("with_flags", [True, False])
def test_the_loss_of_rank_0_restarts_all_ranks_at_once(with_flags):
    flags = flags_for("finds-it") if with_flags else ["--restarts=1"]
    log = launch(flags, "--style=finds-it", "--kill=0:13", "--backend=papilio")
    assert "rank 0 is lost, so all ranks restart at once" in log or "ranks 0, " in log, log
    assert steps() == [*range(1, 14), *range(11, 41)] and "ran without" not in log, log
    check_weights()


@pytest.mark.parametrize(
    "style", tiers.cases(["file", "folder", "finds-it"], ci=["file", "folder"])
)
def test_a_half_written_checkpoint_is_never_used(style):
    log = launch(flags_for(style), "--style", style, "--kill-while-saving=20")
    assert "is incomplete" in log and ("has been moved" in log) == (style != "file"), log
    assert steps() == [*range(1, 21), *range(11, 41)], log
    check_weights()
    halves = [path for path in pathlib.Path("out/.papilio-recovery").rglob("*") if path.is_file()]
    assert (100 in [path.stat().st_size for path in halves]) == (style != "file")


def test_sharded_state_restarts_at_once():
    log = launch(flags_for("file"), "--sharded", "--kill=1:13")
    assert "PeerFailed" in log and "restart at once" in log, log
    assert "the ranks resume from out/last.pt" in log and "ran without" not in log, log
    check_weights()


@pytest.mark.nightly
def test_the_survivors_wait_until_a_late_launcher_has_seen_the_last_save_of_all_ranks():
    flags = [*flags_for("file"), "--checkpoint-wait=0"]
    command = [*RUN, "-n3", *flags, SCRIPT, "--hold=9", "--kill=1:13"]
    with open("log", "w") as output:
        launcher = forked.Popen(command, stderr=output)
    try:
        wait_until(lambda: 9 in steps(), 120, "step 9")
        os.kill(launcher.pid, signal.SIGSTOP)
        pathlib.Path("go").touch()
        wait_until(pathlib.Path("killed").exists, 120, "the kill")
        pause(2, "the launcher is late by the time of many steps")
        assert steps()[-1] == 13
        os.kill(launcher.pid, signal.SIGCONT)
        status = launcher.wait(120)
    finally:
        launcher.kill()
    log = pathlib.Path("log").read_text()
    assert status == 0 and "ran without" not in log, log
    check_weights()


def test_a_script_that_keeps_gloo_restarts_at_once():
    log = launch(["--restarts=1"], "--style=finds-it", "--backend=gloo", "--kill=2:13")
    assert "only --backend papilio lets the others continue" in log, log
    check_weights()


def test_all_ranks_restart_if_no_checkpoint_comes_in_time():
    log = launch([*flags_for("file"), "--checkpoint-wait=0"], "--kill=2:33", "--every=30")
    assert "no checkpoint came within 0 s" in log and "ran without" not in log, log
    assert steps().count(31) == 2 and steps().count(30) == 1
    check_weights()


def test_a_script_that_needs_a_file_of_each_rank_restarts_at_once():
    log = launch(flags_for("own-files"), "--style=own-files", "--kill=2:13")
    assert "need a file from each rank" in log and "ran without" not in log, log
    assert steps()[-30:] == ALL_STEPS[10:], log
    check_weights()


@pytest.mark.parametrize("fault", tiers.cases(["kill", "exit"], ci=["exit"]))
def test_survivors_that_finish_without_a_restart_are_no_success(fault):
    log = launch(["--backend=papilio"], "--kill=2:13", f"--fault={fault}", status=1)
    assert ("a rank that has exited early" in log) == (fault == "exit"), log
    check_weights(lacking=27)


@pytest.mark.nightly
def test_with_keep_going_the_survivors_train_to_the_end():
    log = launch(["--restarts=1", "--backend=papilio", "--keep-going"], "--kill=2:13")
    assert "optimizer steps 14 to 40 of start 1 ran without rank 2" in log, log
    check_weights(lacking=27)


@pytest.mark.nightly
def test_without_checkpoints_any_loss_restarts_all_ranks_at_once():
    log = launch(["--restarts=1", "--backend=papilio"], "--style=finds-it", "--kill=2:13")
    assert "only with --checkpoints can the others train on" in log, log
    check_weights()


@pytest.mark.nightly
def test_a_rank_that_exits_with_0_too_early_is_lost():
    log = launch(flags_for("file"), "--kill=2:13", "--fault=exit")
    assert "rank 2 is lost" in log and steps() == ALL_STEPS, log
    check_weights(lacking=7)


def test_a_pattern_that_matches_nothing_restarts_no_training():
    flags = ["--restarts=1", "--backend=papilio", "--checkpoints=out/lsat.pt", *RESUME]
    log = launch(flags, "--kill=0:13", status=69, ranks=1)
    assert "no checkpoint matches out/lsat.pt" in log and steps() == ALL_STEPS[:13], log


def test_the_same_command_continues_a_job_that_has_run_out_of_restarts():
    log = launch(["--restarts=0", "--backend=papilio"], "--kill=0:23", status=1)
    assert "restart" not in log.replace("restarted", "")
    assert "the ranks resume from out/last.pt" in launch(flags_for("file"))
    assert steps() == [*range(1, 24), *range(21, 41)]
    check_weights()


class Nodes(contextlib.ExitStack):
    """Launchers with two ranks each."""

    def __init__(self, *arguments, count="2", last_call=600):
        super().__init__()
        self.launchers = {}
        self._arguments = arguments
        self._flags = [f"--nnodes={count}", f"--rdzv-conf=last_call_timeout={last_call}"]
        self._port = reserved_port()

    def start(self, node):
        place = [
            *self._flags,
            "-n2",
            f"--node-rank={node}",
            f"--rdzv-endpoint=127.0.0.1:{self._port}",
        ]
        command = [*RUN, *place, *flags_for("file"), SCRIPT, *self._arguments]
        with open(f"node{node}.log", "a") as log:
            self.launchers[node] = forked.Popen(command, stdout=subprocess.DEVNULL, stderr=log)
        self.callback(self.launchers[node].kill)

    def log(self, node):
        return pathlib.Path(f"node{node}.log").read_text()

    def finish(self):
        statuses = [self.launchers[node].wait(200) for node in range(2)]
        assert statuses == [0, 0], self.log(0) + self.log(1)


@pytest.mark.parametrize("victim", tiers.cases([3, 0], ci=[3]))
def test_all_nodes_restart_together(victim):
    with Nodes(f"--kill={victim}:13") as nodes:
        nodes.start(0)
        nodes.start(1)
        nodes.finish()
    if victim:
        # On a busy machine, the news may reach the first node only after the next checkpoint.
        resumed = int(nodes.log(0).partition("optimizer steps 14 to ")[2].split()[0])
        assert steps() == ALL_STEPS and resumed in (20, 30), nodes.log(0)
        check_weights(lacking=resumed - 13, absent=(3,), ranks=4)
    else:
        assert steps() == [*range(1, 14), *range(11, 41)]
        check_weights(ranks=4)


@pytest.mark.parametrize("victim", [0, pytest.param(1, marks=pytest.mark.nightly)])
def test_a_node_that_dies_with_its_launcher_returns(victim):
    with Nodes("--hold=13") as nodes:
        nodes.start(0)
        nodes.start(1)
        wait_until(lambda: 13 in steps(), timeout=120, what="step 13")
        nodes.launchers[victim].kill()
        nodes.launchers[victim].wait()
        nodes.start(victim)
        awaited = "the others train on for up to" if victim else "all ranks restart"
        wait_until(lambda: awaited in nodes.log(0), timeout=120, what=awaited)
        pathlib.Path("go").touch()
        nodes.finish()
    if victim:
        assert steps() == ALL_STEPS, nodes.log(0)
        check_weights(lacking=7, absent=(2, 3), ranks=4)
    else:
        assert steps() == [*range(1, 14), *range(11, 41)], nodes.log(0)
        check_weights(ranks=4)


def test_with_a_range_of_nodes_the_ranks_restart_on_those_that_remain():
    with Nodes("--hold=13", "--size=4", count="1:2") as nodes:
        nodes.start(0)
        nodes.start(1)
        wait_until(lambda: 13 in steps(), timeout=120, what="step 13")
        nodes.launchers[1].terminate()
        wait_until(lambda: "train on for up to" in nodes.log(0), timeout=120, what="the loss")
        pathlib.Path("go").touch()
        assert [nodes.launchers[node].wait(200) for node in (0, 1)] == [0, 143], nodes.log(0)
    assert "start on 1 of 2 nodes" in nodes.log(0) and steps() == ALL_STEPS, nodes.log(0)
    check_weights(lacking=27, absent=(2, 3), ranks=4)


@pytest.mark.nightly
def test_with_a_range_of_nodes_a_late_one_joins_at_the_next_checkpoint():
    with Nodes("--hold=13", "--size=4", count="1:2", last_call=0) as nodes:
        nodes.start(0)
        wait_until(lambda: 13 in steps(), timeout=120, what="step 13")
        nodes.start(1)
        wait_until(lambda: "node 1 has arrived" in nodes.log(0), timeout=120, what="node 1")
        pathlib.Path("go").touch()
        nodes.finish()
    assert steps() == ALL_STEPS and "(restart" not in nodes.log(0), nodes.log(0)
    check_weights(lacking=20, absent=(2, 3), ranks=4)


def spawned_rank(rank):
    dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=2)
    dist.destroy_process_group()


@pytest.mark.nightly
def test_the_launcher_says_that_it_cannot_follow_ranks_that_the_script_starts(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    command = [*RUN, "-n1", *flags_for("file"), __file__]
    done = forked.run(command, capture_output=True, text=True, timeout=220)
    assert done.returncode == 0 and done.stderr.count("starts its own ranks") == 1, done.stderr


if __name__ == "__main__":
    torch.multiprocessing.spawn(spawned_rank, nprocs=2)


SLOW_DISK = """
import shutil, sys, time
from papilio import run
copy = shutil.copy2
shutil.copy2 = lambda *paths: (time.sleep(3), copy(*paths))  # input: the speed of the disk
sys.exit(run.main(sys.argv[1:]))
"""
FAST_SAVER = """
import os, pickle, time, torch
class Fault:
    def __reduce__(self):
        os._exit(9)
torch.distributed.init_process_group("papilio")
pickle.dumps(torch.save)  # as a pool of processes does
first = torch.load("last.pt") if os.path.exists("last.pt") else 0
print("begins at", first)
optimizer = torch.optim.SGD([torch.zeros(1)], lr=1)
for step in range(first + 1, 31):
    time.sleep(0.1)  # input: the duration of a step
    optimizer.step()
    if step % 10 == 0:
        torch.save(Fault() if (first, step) == (0, 30) else step, "last.pt")
"""


@pytest.mark.nightly
def test_a_script_that_saves_faster_than_the_launcher_copies_keeps_its_last_checkpoint():
    pathlib.Path("launcher.py").write_text(SLOW_DISK)
    pathlib.Path("train.py").write_text(FAST_SAVER)
    command = [sys.executable, "launcher.py", "--restarts=1", "--checkpoints=last.pt", "train.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0 and "exit status 9" in done.stderr, done.stderr
    assert "begins at 20" in done.stdout
