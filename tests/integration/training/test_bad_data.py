"""Bad batches, deadly records and skips that the generated programs do not draw."""

import math
import os
import pathlib
import signal

import pytest
import torch
import torch.distributed as dist
from cluster import Cluster, wait_until
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import parallel
from torch.utils.data import DataLoader, IterableDataset

import papilio

pytestmark = pytest.mark.timeout(120)

SAMPLES = 96


def tally(wrapped=True):
    """Each weight counts how often its sample was trained on."""
    plain = nn.Linear(SAMPLES, 1, bias=False)
    nn.init.zeros_(plain.weight)
    model = nn.parallel.DistributedDataParallel(plain) if wrapped else plain
    return model, torch.optim.SGD(model.parameters(), lr=1.0, maximize=True)


def backward(model, batch, factor=1.0):
    (model(torch.eye(SAMPLES)[batch]).sum() * factor).backward()


def missing(model):
    return (next(model.parameters())[0] == 0).nonzero().flatten().tolist()


def on_all(size, function, *arguments):
    with Cluster(size) as ranks:
        for rank in ranks:
            rank.begin(function, *arguments)
        return [rank.result(90) for rank in ranks]


def error_of(function, *arguments):
    with pytest.raises((RuntimeError, ValueError)) as caught:
        function(*arguments)
    return str(caught.value)


def skip_steps(style):
    model, optimizer = tally()
    job = papilio.attach(model, optimizer)
    for index, batch in enumerate(job.batches(DataLoader(range(SAMPLES), 4))):
        if style == "by one rank" and index == 2 and dist.get_rank():
            continue
        optimizer.zero_grad()
        backward(model, batch)
        if style == "after backward" and job.step in (2, 3):
            continue
        optimizer.step()
    return job.step, missing(model)


def skip_on_one_rank():
    return error_of(skip_steps, "by one rank")


def test_gradients_that_the_next_iteration_drops_cost_only_their_steps():
    assert on_all(2, skip_steps, "after backward") == [[12, list(range(16, 32))]] * 2


def test_a_step_that_only_one_rank_skips_is_refused_with_a_remedy():
    assert all("only the ranks [1]" in text for text in on_all(2, skip_on_one_rank))


class Records(IterableDataset):
    def __init__(self, shards=range(4)):
        self.shards = shards
        self.num_shards = len(shards)

    def shard(self, count, index):
        return Records(self.shards[index::count])

    def __iter__(self):
        return (sample for shard in self.shards for sample in range(24 * shard, 24 * shard + 24))


def read_records(deadly):
    model, optimizer = tally()
    job = papilio.attach(model, optimizer)
    batches = job.batches(DataLoader(Records(), 2))
    for batch in batches:
        if deadly in batch and job.counts:
            os.kill(os.getpid(), signal.SIGKILL)
        if deadly < 0 and job.step in (3, 11):  # the second one ends the shards
            continue
        backward(model, batch)
        optimizer.step()
        optimizer.zero_grad()
        if job._job.order.exhausted():  # the end of the loop would wait for the dead ranks
            return missing(model)
    return missing(model)


def test_a_record_that_kills_two_readers_is_skipped_and_named():
    with Cluster(3) as ranks:
        for rank in ranks:
            rank.begin(read_records, 31)
        wait_until(lambda: sum(rank.ends_within(0) for rank in ranks) == 2, 60, "two deaths")
        (survivor,) = (rank for rank in ranks if not rank.ends_within(0))
        assert {30, 31} <= set(survivor.result()) <= {28, 29, 30, 31}
        wait_until(lambda: any("of shard 1 are skipped" in line for line in survivor.errors))


def test_skipped_steps_also_end_a_shard():
    skipped = [6, 7, 22, 23, 30, 31, 46, 47]
    assert on_all(2, read_records, -1) == [skipped] * 2


def spoil_statistics():
    plain = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    model = nn.parallel.DistributedDataParallel(plain)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    job = papilio.attach(model, optimizer)
    for step in job.steps(6):
        is_bad = step == 4 and dist.get_rank() == 0
        model(torch.randn(4, 2) * (math.nan if is_bad else 1)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return bool(plain[1].running_mean.isfinite().all()), int(plain[1].num_batches_tracked)


@pytest.mark.parametrize(("size", "batches"), [(2, 6), (1, 1)])
def test_a_bad_batch_leaves_no_nan_in_the_running_statistics(size, batches):
    assert on_all(size, spoil_statistics) == [[True, batches]] * size


def diverge(folder):
    model, optimizer = tally()
    job = papilio.attach(model, optimizer, checkpoint=folder, save_every=4)
    with pytest.raises(papilio.Diverged) as caught:
        for step in job.steps(100):
            backward(model, [0], math.nan if step >= 9 else 1)
            optimizer.step()
            optimizer.zero_grad()
    return str(caught.value)


def test_a_diverged_model_keeps_the_checkpoints_from_before_its_bad_steps(tmp_path):
    for text in on_all(2, diverge, str(tmp_path)):
        assert "stops at step 28" in text and "checkpoint is 000002-step-8." in text
    assert sorted(path.name for path in tmp_path.iterdir()) == ["000001-step-4", "000002-step-8"]


def sum_within_the_update(operation):
    class Summing(torch.optim.SGD):
        def step(self):
            dist.all_reduce(torch.ones(8), getattr(dist.ReduceOp, operation))

    model, _ = tally()
    optimizer = Summing(model.parameters())
    job = papilio.attach(model, optimizer)
    try:
        for step in job.steps(100):
            if (step, dist.get_rank()) == (3, 1):
                os.kill(os.getpid(), signal.SIGKILL)
            backward(model, [0])
            optimizer.step()
            if step == 6:
                return "trains on"
    except papilio.PeerFailed as error:
        return str(error)


@pytest.mark.parametrize(("operation", "words"), [("SUM", "tolerant()"), ("AVG", "trains on")])
def test_only_a_mean_within_the_update_goes_on_without_a_rank(operation, words):
    with Cluster(2) as ranks:
        for rank in ranks:
            rank.begin(sum_within_the_update, operation)
        assert words in ranks[0].result()


def train_with_dropout(seeds):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 4), nn.Dropout(0.5), nn.Linear(4, 4))
    names = ("replicate", "shard", "tp")
    inner = {"shard": "gloo", "tp": "gloo"}
    mesh = init_device_mesh("cpu", (1, 1, 2), mesh_dim_names=names, backend_override=inner)
    plan = {"0": parallel.ColwiseParallel(), "1": parallel.RowwiseParallel()}
    parallel.parallelize_module(model, mesh["tp"], plan)
    fully_shard(model, mesh=mesh["replicate", "shard"])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
    torch.manual_seed(seeds[dist.get_rank()])
    job = papilio.attach(model, optimizer, replicas=mesh["replicate"])
    try:
        for _ in job.steps(17):
            (model(torch.ones(2, 4)) - 1).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    except papilio.Diverged as error:
        return str(error)
    return "equal"


@pytest.mark.parametrize(("seeds", "words"), [([1, 2], "have drifted apart"), ([1, 1], "equal")])
def test_copies_of_unsplit_layers_are_compared(seeds, words):
    assert all(words in text for text in on_all(2, train_with_dropout, seeds))


def train_a_pool(folder, bad):
    model, optimizer = tally(wrapped=False)
    job = papilio.DiLoCo(model, optimizer, every=4, outer_momentum=0, checkpoint=folder)
    for _ in job.epochs(2):
        for batch in job.batches(DataLoader(range(SAMPLES), 1)):
            if int(batch) == 20:
                continue
            if int(batch) == 30:
                job.skip()
            backward(model, batch, math.nan if int(batch) in bad else 1)
            optimizer.step()
            optimizer.zero_grad()
        job.finish()
        break
    return missing(model), job.samples, len(list(pathlib.Path(folder).glob("*-step-*")))


def diverge_in_a_pool(folder):
    return error_of(train_a_pool, folder, range(SAMPLES))


def test_a_pool_loses_only_bad_and_skipped_batches_and_finish_saves(tmp_path):
    results = on_all(2, train_a_pool, str(tmp_path), [9, 50])
    assert results == [[[9, 20, 30, 50], SAMPLES - 2, 1]] * 2


def test_a_pool_that_has_diverged_stops(tmp_path):
    (text,) = on_all(1, diverge_in_a_pool, str(tmp_path))
    assert "its last 20 steps had NaN or Inf. The job has no checkpoint" in text
