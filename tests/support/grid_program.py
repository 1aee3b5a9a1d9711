"""Trainings on a grid of replicas and positions, for the tests of their data and checkpoints."""

import contextlib
import json
import os
import pathlib
import signal

import torch
import torch.distributed as dist
import torch.distributed.checkpoint
from cluster import Cluster, RankDied, Zygote, wait_until
from scripts import compute
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils import data

import papilio
from papilio._job.checkpoints.draft import Draft

SAMPLES = 61


def mesh_of(**sizes):
    return init_device_mesh("cpu", tuple(sizes.values()), mesh_dim_names=tuple(sizes))


def fire(folder):
    """Kills this rank, unless it has been restarted."""
    if not (fired := pathlib.Path(folder) / "fired").exists():
        fired.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def cluster(size, patience=60):
    Zygote.get().load("grid_program")
    return Cluster(size, environment={"PAPILIO_PATIENCE": str(patience)})


def run(ranks, call, restarts=False, timeout=60):
    """Returns the results by rank, and the ranks that have failed."""
    source = f"from grid_program import *; result = {call}"
    results, failures, running = {}, [], set(range(ranks.n))
    for rank in ranks:
        rank.send("collective", source=source)
    while running:
        done = wait_until(lambda: [r for r in running if ranks[r].answered()], timeout, "an answer")
        rank, answer = done[0], {}
        with contextlib.suppress(RankDied):
            answer = ranks[rank].receive()
        running.remove(rank)
        if answer.get("ok"):
            results[rank] = answer["result"]
            continue
        print(*ranks[rank].errors, answer.get("trace", ""), sep="")
        assert rank not in failures
        failures.append(rank)
        if restarts:
            ranks.restart(rank)
            ranks[rank].send("collective", source=source)
            running.add(rank)
        elif ranks[rank].status is None:
            ranks[rank].kill()
    return results, sorted(failures)


# Data. The weight of each sample counts how often, and how strongly, it has been trained on.


class Indexed(data.Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return index, torch.rand(())


class Stream(data.IterableDataset):
    def __init__(self, samples=range(SAMPLES)):
        self.samples = samples

    def __iter__(self):
        return ((index, torch.rand(())) for index in self.samples)


class Shards(Stream):
    num_shards = 4

    def shard(self, count, index):
        return Stream(self.samples[index::count])


def deal(folder, kind, sizes=(2, 2), accumulate=1, workers=0, victim=None):
    """Two replicas of two ranks, which are not neighbours, read one epoch."""
    mesh = mesh_of(tp=2, replicate=2)
    rank = dist.get_rank()
    torch.manual_seed(rank)
    tally = nn.Embedding.from_pretrained(torch.zeros(SAMPLES, 1).double(), freeze=False)
    model = nn.parallel.DistributedDataParallel(tally, process_group=mesh.get_group("replicate"))
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    job = papilio.attach(model, optimizer, replicas=mesh["replicate"])
    dataset = {"indexed": Indexed, "stream": Stream, "shards": Shards}[kind]()
    loader = data.DataLoader(dataset, sizes[rank % 2], kind == "indexed", num_workers=workers)
    for index, (ids, noise) in enumerate(job.batches(loader, accumulate, same=mesh["tp"]), 1):
        if job.joined:
            entry = {"rank": rank, "step": job.step, "counts": job.counts, "ids": ids.tolist()}
            entry |= {"noise": noise.tolist(), "dropout": torch.rand(()).item()}
            with open(f"{folder}/log", "a") as log:
                log.write(json.dumps(entry) + "\n")
        if rank == victim and job.step == 2:
            fire(folder)
        (-model(ids).sum() / loader.batch_size).backward()
        if index % accumulate == 0:
            optimizer.step()
            optimizer.zero_grad()
            await_restart(job)
    job.close()
    return tally.weight.flatten().tolist()


def await_restart(job):
    """Lets a short job outlast the restart of a replica."""
    membership = job._job.membership
    if job.joined and job.step >= 4 and (absent := {0, 1, 2, 3} - set(membership.members)):
        wait_until(lambda: absent <= set(membership.latecomers()), 60, "the restart")
        compute(0.3)


# Checkpoints.


class Counter:
    """Per-rank state."""

    value = None

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def network(layout, mesh, seed):
    """The ranks of one position build equal models from the same seed."""
    position = mesh.get_local_rank("pp") if "pp" in mesh.mesh_dim_names else 0
    torch.manual_seed(10 * seed + position)
    model = nn.Sequential(nn.Linear(3, 6), nn.Tanh(), nn.Linear(6, 3))
    if layout == "other names":
        model = nn.Sequential(*[nn.Identity()] * position, nn.Linear(3, 3))
    if layout == "statistics":
        model.append(nn.BatchNorm1d(3))
    if "tp" in mesh.mesh_dim_names:
        parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    if "shard" in mesh.mesh_dim_names:
        return fully_shard(model, mesh=mesh["replicate", "shard"])
    return model


def values_of(model, optimizer, whole):
    moments = (state["exp_avg"] for state in optimizer.state.values())
    tensors = [*model.state_dict().values(), *moments]
    method = "full_tensor" if whole else "to_local"
    return [getattr(t, method, t.detach)().flatten().tolist() for t in tensors]


def save_or_resume(
    folder, layout, sizes, steps=0, victim=None, whole=False, declares=True, counts=True, lists=None
):
    """Trains and saves if it has ``steps``. Returns the step and this rank's state."""
    mesh = mesh_of(**sizes)
    model = network(layout, mesh, seed=steps)
    optimizer = torch.optim.Adam(model.parameters(), 0.1, foreach=False)
    counter = Counter()
    replicas = lists or (mesh["replicate"] if declares else None)
    local = [counter] if counts else []
    job = papilio.attach(model, optimizer, replicas=replicas, local=local, checkpoint=folder)
    if dist.get_rank() == victim:
        Draft._write_part = lambda *_: fire(pathlib.Path(folder).parent)
    for step in job.steps(steps) if steps else ():
        counter.value = dict(zip(sizes, mesh.get_coordinate(), strict=True))
        shard = counter.value.get("shard", 0)
        inputs = torch.arange(12.0).view(4, 3).add(step + shard).sin()
        model(inputs).sub(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    result = {"step": job.step, "values": values_of(model, optimizer, whole), "own": counter.value}
    job.close()
    return result


def refusal(*arguments, **options):
    try:
        save_or_resume(*arguments, **options)
    except papilio.CheckpointError as error:
        return str(error)
    return "no error"
