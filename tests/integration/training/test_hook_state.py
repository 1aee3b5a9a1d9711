"""Checkpoints hold the state of DDP's communication hooks."""

import json
import shutil
import signal

import pytest
import torch
import torch.distributed as dist
from cluster import Cluster
from paths import TESTS
from scripts import await_join_request, die_once, train, usual, weights
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

import papilio

pytestmark = pytest.mark.timeout(120)

SAMPLE = TESTS / "released/checkpoints/format-8"


@pytest.fixture(scope="module")
def two():
    with Cluster(2) as ranks:
        yield ranks


def compress(folder, steps, rank=1, late=False):
    """Without a folder, it trains without a job."""
    model, optimizer = usual()
    optimizer = torch.optim.SGD(model.parameters(), 0.3)
    state = powerSGD_hook.PowerSGDState(None, rank, 2)
    if not late:
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    job = folder and papilio.attach(model, optimizer, checkpoint=folder)
    if late:
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    for step in job.steps(steps) if job else range(steps):
        train(model, optimizer, step)
    if job:
        job.close()
    return {"weights": weights(model), "iter": state.iter, "rank": state.matrix_approximation_rank}


@pytest.mark.parametrize(("stop", "late"), [(5, False), (5, True), (2, False)])
def test_powersgd_resumes_as_if_it_had_not_stopped(stop, late, two, tmp_path):
    expected = two.apply(compress, None, 9)[0]
    two.apply(compress, str(tmp_path), stop, 1, late)
    for result in two.apply(compress, str(tmp_path), 9, 1, late):
        assert result["weights"] == pytest.approx(expected["weights"], abs=1e-5)
        assert result["iter"] == 9


@pytest.mark.nightly
def test_powersgd_resumes_with_another_number_of_ranks(two, tmp_path):
    two.apply(compress, str(tmp_path), 5)
    with Cluster(1) as one:
        assert one.apply(compress, str(tmp_path), 7)[0]["iter"] == 7


def test_an_edited_hook_keeps_its_arguments(two, tmp_path):
    two.apply(compress, str(tmp_path), 5)
    assert [one["rank"] for one in two.apply(compress, str(tmp_path), 9, 2)] == [2, 2]


def test_a_checkpoint_of_format_8_resumes(two, tmp_path):
    folder = shutil.copytree(SAMPLE, tmp_path / "saved")
    expected = json.loads((SAMPLE / "uninterrupted.json").read_text())
    for result in two.apply(compress, str(folder), 9):
        assert result["weights"] == pytest.approx(expected, abs=1e-5)


class Feedback:
    def __init__(self):
        self.error = torch.zeros(1)

    def state_dict(self):
        return {"error": self.error}

    def load_state_dict(self, state):
        self.error = state["error"]


def add_rank(state, bucket):
    state.error += dist.get_rank()
    return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(lambda f: f.value()[0])


def keep_errors(folder, steps, is_local):
    model, optimizer = usual()
    model.register_comm_hook(state := Feedback(), add_rank)
    job = papilio.attach(model, optimizer, local=[state] * is_local, checkpoint=folder)
    try:
        for step in job.steps(steps):
            train(model, optimizer, step)
    except ValueError as error:
        return str(error)
    finally:
        job.close()
    return state.error.item()


def test_another_hook_with_per_rank_state_belongs_in_local(two, tmp_path):
    for text in two.apply(keep_errors, str(tmp_path), 2, False):
        assert "differs between the ranks" in text and "`local`" in text
    two.apply(keep_errors, str(tmp_path), 2, True)
    assert two.apply(keep_errors, str(tmp_path), 5, True) == [0, 5]


def save_on_return(folder):
    """The last save follows the return at once."""
    model, optimizer = usual()
    state = powerSGD_hook.PowerSGDState(None, 1, 4)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    job = papilio.attach(model, optimizer, checkpoint=folder)
    for step in job.steps(12):
        die_once((dist.get_rank(), step) == (0, 7))
        if step == 11:
            await_join_request()
        train(model, optimizer, step)
    return [job.states_received > 0, state.error_dict[0].tolist(), weights(model)]


@pytest.mark.nightly
def test_a_rank_that_returns_without_errors_takes_part_in_a_save(tmp_path):
    with Cluster(3) as ranks:
        for rank in ranks:
            rank.begin(save_on_return, str(tmp_path))
        assert ranks[0].wait(60) == -signal.SIGKILL
        ranks.restart(0)
        ranks[0].begin(save_on_return, str(tmp_path))
        other, _, back = [rank.result() for rank in ranks.ranks[::-1]]
    assert back == [True, *other[1:]] and any(other[1])
