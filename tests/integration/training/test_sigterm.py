"""SIGTERM costs no step. Each sample has one weight, which shows whether it has counted."""

import multiprocessing
import os
import signal

import pytest
import tiers
import torch
import torch.distributed as dist
from cluster import Cluster, wait_until
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import papilio

pytestmark = pytest.mark.timeout(180)

SAMPLES = 48
SHORT_WAIT = 15  # seconds of patience, for which the end of a loop awaits a rank that has left
PLAIN_AVERAGE = {"every": 4, "codec": "raw", "outer_lr": 1, "outer_momentum": 0, "norm_limit": None}


def open_job(kind, folder):
    model = nn.Linear(SAMPLES, 2, bias=False)
    nn.init.zeros_(model.weight)
    if kind == "hsdp":
        names = ("replicate", "shard")
        fully_shard(model, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=names))
    elif kind == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    elif kind == "diloco hosts":
        model = nn.parallel.DistributedDataParallel(model, process_group=papilio.host_group())
    elif kind == "diloco shards":
        fully_shard(model, mesh=papilio.host_mesh("cpu"))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, maximize=True)
    if kind.startswith("diloco"):
        job = papilio.DiLoCo(model, optimizer, checkpoint=folder, **PLAIN_AVERAGE)
    else:
        job = papilio.attach(model, optimizer, checkpoint=folder)
    return model, optimizer, job


def train(kind, folder, signalled_steps, epochs=1, handler=None, workers=0):
    """Each rank gets the signal in its entry of ``signalled_steps``, counted from 1."""
    model, optimizer, job = open_job(kind, folder)
    if handler:
        signal.signal(signal.SIGTERM, lambda *_: handler == "requests" and job.request_exit())
    loader = DataLoader(range(SAMPLES), 1, num_workers=workers)
    result = {"samples": [], "epochs": [], "status": 0}
    try:
        for epoch in job.epochs(epochs):
            for batch in job.batches(loader):
                result["samples"] += batch.tolist() * job.counts
                if job.counts and len(result["samples"]) == signalled_steps[dist.get_rank()]:
                    for worker in multiprocessing.active_children():
                        os.system(f"kill -TERM {worker.pid}")  # the sender is not its parent
                        worker.join(0.5)  # input: time in which it could die
                    signal.raise_signal(signal.SIGTERM)
                model(torch.eye(SAMPLES)[batch]).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
            result["epochs"].append(epoch)
    except SystemExit as stop:
        dist.destroy_process_group()
        return result | {"status": stop.code}
    weight = next(model.parameters())
    whole = weight.full_tensor() if hasattr(weight, "full_tensor") else weight
    is_default = signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    return result | {"weights": whole[0].tolist(), "has_default_handler": is_default}


def run(kind, folder, signalled_steps, *more, **options):
    size = len(signalled_steps)
    hosts = [{"LOCAL_RANK": str(rank % 2), "LOCAL_WORLD_SIZE": "2"} for rank in range(size)]
    with Cluster(size, environments=hosts, **options) as ranks:
        return ranks.apply(train, kind, str(folder), signalled_steps, *more, timeout=150)


def trained(*runs):
    return sorted(sample for results in runs for result in results for sample in result["samples"])


def statuses(results):
    return [result["status"] for result in results]


ALL_LEAVE = [
    ("ddp", [5, 5]),
    ("diloco", [5, 6]),
    ("hsdp", [0, 5, 7, 0]),
    ("ddp", [5, 6, 7]),
    ("diloco hosts", [0, 3, 5, 0]),
    ("diloco shards", [0, 3, 5, 0]),
]


@pytest.mark.parametrize(
    ("kind", "signalled_steps"),
    tiers.cases(ALL_LEAVE, quick=ALL_LEAVE[:1], ci=ALL_LEAVE[1:3]),
    ids=str,
)
def test_a_preempted_job_resumes_with_each_sample_counted_once(kind, signalled_steps, tmp_path):
    before = run(kind, tmp_path, signalled_steps)
    assert set(statuses(before)) == {143}
    after = run(kind, tmp_path, [0] * len(signalled_steps))
    assert set(statuses(after)) == {0}
    assert trained(before, after) == list(range(SAMPLES))
    assert all(result["weights"] == after[0]["weights"] for result in after)
    assert min(after[0]["weights"]) > 0.01 and after[0]["has_default_handler"]


def test_the_others_train_on_without_a_save_and_lose_no_sample(tmp_path):
    results = run("ddp", tmp_path, [4, 0, 0], 1, "requests", patience=SHORT_WAIT)
    assert statuses(results) == [143, 0, 0]
    assert results[1]["weights"] == pytest.approx([1 / 3] * 12 + [1 / 2] * 36)
    assert [path.name for path in tmp_path.glob("*-step-*")] == ["000001-step-22"]


def test_the_batches_that_leaving_ranks_have_prefetched_are_not_skipped(tmp_path):
    with Cluster(3, patience=SHORT_WAIT) as ranks:
        results = ranks.apply(train, "ddp", str(tmp_path), [0, 5, 4], 1, None, 2, timeout=150)
        assert statuses(results) == [0, 143, 143]
        assert min(results[0]["weights"]) > 0.3
        assert "lost while" not in "".join(ranks[0].errors)


@pytest.mark.nightly
def test_the_job_saves_if_fewer_than_min_peers_would_stay(tmp_path):
    assert statuses(run("ddp", tmp_path, [0, 4, 0], min_peers=3)) == [143] * 3
    assert [path.name for path in tmp_path.glob("*-step-*")] == ["000001-step-4"]


def test_the_end_of_an_epoch_runs_once(tmp_path):
    before = run("ddp", tmp_path, [24, 24], 2)
    after = run("ddp", tmp_path, [0, 0], 2)
    assert statuses(before) == [143, 143]
    assert (before[0]["epochs"], after[0]["epochs"]) == ([0], [1])
    assert after[0]["weights"] == [1] * SAMPLES


def test_a_handler_of_the_script_has_precedence(tmp_path):
    (result,) = run("ddp", tmp_path, [4], 1, "ignores")
    assert result["weights"] == [1] * SAMPLES and not result["has_default_handler"]


def test_the_workers_of_the_loader_outlast_a_signal_to_all_processes(tmp_path):
    assert statuses(run("ddp", tmp_path, [4], 1, None, 1)) == [143]
    assert [path.name for path in tmp_path.glob("*-step-*")] == ["000001-step-4"]


def save_a_step_apart(folder):
    model, optimizer, job = open_job("hsdp", folder)
    # Without optimizer state, the job compares more at each step, which raises SchemaMismatch.
    optimizer.param_groups[0]["momentum"] = 0.5
    for step in job.steps(20):
        model(torch.ones(1, SAMPLES)).sum().backward()
        optimizer.step()
        if step == 10 + dist.get_rank() // 2:
            return job.save().name


def test_a_save_on_only_one_replica_ends_that_replica_with_the_remedy(tmp_path):
    with Cluster(4) as ranks:
        for rank in ranks:
            rank.begin(save_a_step_apart, str(tmp_path))
        assert ranks[2].result() == ranks[3].result() == "000001-step-12"
        wait_until(lambda: "job.request_exit()" in "".join(ranks[0].errors + ranks[1].errors))
