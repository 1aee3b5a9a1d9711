"""Work that advances is waited for beyond busy_timeout, and a rank that is stuck is ended."""

import pathlib
import threading
import time

import pytest
import tiers
import torch
import torch.distributed as dist
from cluster import Cluster, wait_until
from timing import pause
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import papilio
from papilio import top
from papilio._backend.monitoring import _snapshot

pytestmark = pytest.mark.timeout(180)

STEPS = 12
BUSY_TIMEOUT = 3


def open_job(kind):
    model = nn.Linear(16, 2, bias=False)
    nn.init.zeros_(model.weight)
    if kind == "hsdp":
        names = ("replicate", "shard")
        fully_shard(model, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=names))
    elif kind == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, maximize=True)
    options = {"every": 4, "codec": "raw", "outer_lr": 1, "outer_momentum": 0}
    if kind == "diloco":
        job = papilio.DiLoCo(model, optimizer, busy_timeout=BUSY_TIMEOUT, **options)
    else:
        job = papilio.attach(model, optimizer, busy_timeout=BUSY_TIMEOUT)
    return model, optimizer, job


def step_once(model, optimizer):
    """Each weight counts the steps."""
    model(torch.ones(1, 16)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def first_weight(model):
    weight = next(model.parameters())
    return getattr(weight, "_local_tensor", weight)[0, 0].item()


def blocked_loader():
    threading.Event().wait()


def hang_on_rank_one(kind, hanging_step=5):
    model, optimizer, job = open_job(kind)
    dist.barrier()
    for step in job.steps(STEPS):
        if dist.get_rank() == 1 and step == hanging_step:
            blocked_loader()
        step_once(model, optimizer)
    job.close(well=True)
    return first_weight(model)


# Nobody is evicted in the first step.
HANGS = [("ddp", 5), ("ddp", 0), ("hsdp", 5), ("hsdp", 0), ("diloco", 0)]


@pytest.mark.parametrize(("kind", "step"), tiers.cases(HANGS, ci=HANGS[:2]))
def test_a_stuck_rank_logs_its_stack_and_exits_while_the_others_finish(kind, step):
    with Cluster(4 if kind == "hsdp" else 2, patience=2) as ranks:
        for rank in ranks:
            rank.begin(hang_on_rank_one, kind, step)
        assert ranks[1].wait(120) == 1
        wait_until(lambda: "in blocked_loader" in "".join(ranks[1].errors))
        assert ranks[2 if kind == "hsdp" else 0].result(120) == pytest.approx(STEPS)


@pytest.mark.nightly
def test_top_marks_the_rank_that_hangs():
    with Cluster(2, patience=2) as ranks:
        for rank in ranks:
            rank.begin(hang_on_rank_one, "ddp")

        def marked_table():
            lines = top.View().lines(top.look(f"127.0.0.1:{ranks.port}"))
            return any(line.startswith("!! rank 1 has been evicted") for line in lines) and lines

        rows = [line.split() for line in wait_until(marked_table)]
        assert [row[2] for row in rows if row[:1] in (["0"], ["1"])] == ["live", "evicted"]


@pytest.mark.nightly
def test_under_torchrun_a_stuck_rank_exits_once_the_others_have_finished():
    with Cluster(2, patience=2, environment={"TORCHELASTIC_RUN_ID": "job"}) as ranks:
        for rank in ranks:
            rank.begin(hang_on_rank_one, "ddp")
        assert ranks[1].wait(120) == 1
        assert ranks[0].result(1) == STEPS


def work_for_long_on_the_leader(work, folder):
    model, optimizer, job = open_job("ddp")
    evaluated = torch.compile(model.module, backend="eager") if work == "compiled" else model.module
    for step in job.steps(STEPS):
        step_once(model, optimizer)
        end = time.monotonic() + 2.5 * BUSY_TIMEOUT
        while step == 5 and papilio.leader() == dist.get_rank() and time.monotonic() < end:
            if work == "saves":
                pathlib.Path(folder, "part").write_bytes(bytes(1 << 20))
            else:
                with torch.no_grad():
                    evaluated(torch.ones(1, 16))
            pause(0.1, why="the time of a batch or a write")
    lines = top.View().lines(top.look(_snapshot.job()))
    job.close(well=True)
    return first_weight(model), papilio.stats(), lines


@pytest.mark.parametrize("work", tiers.cases(["evaluates", "saves", "compiled"], ci=["evaluates"]))
def test_long_work_that_advances_is_waited_for_and_reported(work, tmp_path):
    with Cluster(2, patience=2) as ranks:
        for weight, stats, lines in ranks.apply(work_for_long_on_the_leader, work, str(tmp_path)):
            seconds = stats["goodput"]["seconds"]
            assert (weight, stats["views"], seconds["absent"]) == (STEPS, 1, 0)
            assert seconds["delayed"] > 2 * BUSY_TIMEOUT and 0 < stats["goodput"]["share"] < 0.5
            assert any(line.startswith("goodput") for line in lines)
        wait_until(lambda: "delays and evaluation" in "".join(ranks[0].errors))
