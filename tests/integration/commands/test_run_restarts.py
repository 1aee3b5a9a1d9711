"""`papilio run --restarts` when all ranks die, and when one dies after the last step."""

import re
import subprocess
import sys

import pytest
from test_run import HEAD, launch_forked  # noqa: F401

from bench.bed import forked
from bench.bed.ports import reserved_port

pytestmark = pytest.mark.timeout(180)

# Each step subtracts 1 from the weight, so the weight counts the updates independently of the job.
TRAINING = """
import torch, torch.distributed as dist, papilio
first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
def die(): os.kill(os.getpid(), signal.SIGKILL)
dist.init_process_group("papilio")
weight = torch.nn.Parameter(torch.zeros(8))
optimizer = torch.optim.SGD([weight], lr=1.0)
job = papilio.attach(torch.nn.ParameterList([weight]), optimizer, {options})
print("begins at", job.step, job.joined)
for step in job.steps(20):
    if first and {dies_during}: die()
    weight.grad = torch.ones(8)
    dist.all_reduce(weight.grad, op=dist.ReduceOp.AVG)
    optimizer.step()
if first and {dies_after}: die()
print("ends with", weight[0].item())
dist.destroy_process_group()
"""
SAVES = "checkpoint=here / 'saved', save_every=5"


def training(options="", dies_during="False", dies_after="False"):
    return TRAINING.format(options=options, dies_during=dies_during, dies_after=dies_after)


def test_all_ranks_resume_from_the_checkpoint_when_all_have_died(launch_forked):  # noqa: F811
    status, out, err = launch_forked(training(SAVES, "step == 11 + rank"), "-n2", "--restarts=1")
    assert status == 0 and err.count("killed by SIGKILL") == 2, err
    assert err.count("all ranks start again") == 1 and "Traceback" not in err
    for rank in range(2):
        assert f"[rank {rank}] begins at 10 True" in out
        assert f"[rank {rank}] ends with -20.0" in out


def test_a_rank_that_is_killed_after_the_last_step_does_not_fail_the_job(launch_forked):  # noqa: F811
    status, out, err = launch_forked(training(dies_after="rank == 1"), "-n2", "--restarts=1")
    assert status == 0 and "killed by SIGKILL" in err and "returned too late" in err, err
    assert re.findall("ends with.*", out) == ["ends with -20.0"]


def test_the_code_after_the_loop_runs_again_if_rank_0_was_killed_there(launch_forked):  # noqa: F811
    status, out, err = launch_forked(training(SAVES, dies_after="rank == 0"), "-n2", "--restarts=1")
    assert status == 0 and "killed by SIGKILL" in err, err
    assert "[rank 0] begins at 20 True" in out and "[rank 0] ends with -20.0" in out


def test_without_a_checkpoint_the_lost_work_of_rank_0_is_an_error(launch_forked):  # noqa: F811
    status, out, err = launch_forked(training(dies_after="rank == 0"), "-n2", "--restarts=1")
    assert status == 1 and "the code after it has not run" in err, err
    assert "[rank 0] ends with" not in out and "start again" not in err


def test_a_second_node_that_is_killed_after_the_last_step_ends_well(tmp_path, monkeypatch):
    monkeypatch.setenv("PAPILIO_PATIENCE", "60")
    script, port = tmp_path / "script.py", reserved_port()
    script.write_text(HEAD + training(dies_after="rank == 1"))
    command = [sys.executable, "-m", "papilio.run", "--nnodes=2", "-n1", "--restarts=1"]
    command += [f"--rdzv-endpoint=127.0.0.1:{port}"]
    nodes = [
        forked.Popen([*command, f"--node-rank={node}", str(script)], stderr=subprocess.PIPE)
        for node in range(2)
    ]
    try:
        errors = [node.communicate(timeout=120)[1].decode() for node in nodes]
    finally:
        for node in nodes:
            node.kill()
    assert [node.returncode for node in nodes] == [0, 0], errors
    assert "killed by SIGKILL" in errors[1] and "returned too late" in errors[1]
