"""`papilio run --restarts` when all ranks die, and when one dies after the last step."""

import random
import re
import subprocess
import sys

import pytest
from test_run import HEAD, launch_forked  # noqa: F401

from bench.bed import forked
from bench.bed.ports import reserved_port
from papilio._backend.runtime._notes import Note
from papilio._launch.restarts import Restarts

pytestmark = pytest.mark.timeout(180)

KILLED = -9


def test_errors_back_off_and_kills_do_not():
    restarts = Restarts(range(2), 20, whole_job=True)
    pauses = [restarts.on_exit(1, 1, 5.0, 0.0).pause for _ in range(8)]
    assert pauses == [0, 1, 2, 4, 8, 16, 30, 30]
    assert restarts.take_due(29.0) == {} and restarts.take_due(30.0) == {1: True}
    assert restarts.on_exit(1, KILLED, 5.0, 40.0).pause == 0
    assert restarts.on_exit(1, 1, 5.0, 50.0).pause == 0


def test_only_an_hour_as_a_member_resets_the_count():
    restarts = Restarts(range(2), 1, whole_job=False)
    assert restarts.on_exit(1, 1, 5.0, 0.0).number == 1
    restarts.on_note(1, Note.MEMBER)
    assert restarts.on_exit(1, 1, 3600.0, 0.0).number == 1
    assert restarts.on_exit(1, 1, 3600.0, 0.0) is None


@pytest.mark.quick
@pytest.mark.parametrize("seed", range(200))
def test_no_member_is_ever_killed_and_every_job_ends(seed):
    """The model knows which processes have the state. All of them fail, or finish, in the end."""
    draw, limit, size = random.Random(seed), seed % 4, 1 + seed % 3
    restarts = Restarts(range(size), limit, whole_job=True)
    has_state, starts, finished = dict.fromkeys(range(size), True), 0, False
    if checkpoints := draw.random() < 0.5:
        restarts.on_note(0, Note.CHECKPOINTS)
    now = 0.0
    while has_state or restarts.next_due is not None:
        now += 20
        rank = draw.choice(list(has_state)) if has_state else None
        if rank is not None and (has_state[rank] or draw.random() < 0.3):
            status = 0 if has_state.pop(rank) and draw.random() < 0.2 else draw.choice([1, KILLED])
            finished |= status == 0
            restarts.on_exit(rank, status, 20.0, now)
        elif rank is not None:
            has_state[rank] = any(has_state.values())
            restarts.on_note(rank, Note.MEMBER if has_state[rank] else Note.OUTSIDE)
        if restarts.job_must_restart(bool(has_state)):
            assert not any(has_state.values()) and (checkpoints or not finished)
            has_state, finished = {}, False
            restarts.restart_job(now)
        for rank, rejoins in restarts.take_due(now).items():
            assert rank not in has_state
            has_state[rank], starts = not rejoins, starts + 1
        assert starts <= 2 * limit * size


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
