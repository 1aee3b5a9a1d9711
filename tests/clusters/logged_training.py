"""``logged_training.py ddp|hsdp FOLDER`` trains and logs each step, for a replay by the test."""

import json
import os
import pathlib
import secrets
import sys
import time

import torch
import torch.distributed as dist

import papilio

ROWS, COLUMNS = 4, 8
RATE, MOMENTUM = 0.01, 0.9


def initial_weight():
    return torch.linspace(-1, 1, ROWS * COLUMNS, dtype=torch.float64).view(ROWS, COLUMNS)


def sample(seed, step, rank):
    generator = torch.Generator().manual_seed(seed + step * 256 + rank)
    values = torch.randn(COLUMNS + ROWS, generator=generator, dtype=torch.float64)
    return values[:COLUMNS], values[COLUMNS:]


def add_ballast(layer):
    """Makes the gradient large enough for relays, without changing the layer's output."""
    layer.ballast = torch.nn.Parameter(torch.zeros(100_000, dtype=torch.float64))

    def hook(_, inputs, output):
        total = (layer.ballast * torch.rand_like(layer.ballast)).sum()
        return output + (total - total.detach())

    layer.register_forward_hook(hook)


def parallelize(kind, layer):
    """Returns the model, and the first row of the weight that this rank holds."""
    if kind == "ddp":
        return torch.nn.parallel.DistributedDataParallel(layer), 0
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    shards = int(os.environ["LOCAL_WORLD_SIZE"])
    shape = (dist.get_world_size() // shards, shards)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    return fully_shard(layer, mesh=mesh), dist.get_rank() % shards * ROWS // shards


def main(kind, folder):
    dist.init_process_group("papilio")
    rank, process = dist.get_rank(), secrets.token_hex(4)
    drawn = torch.tensor(secrets.randbelow(1 << 30))
    dist.broadcast(drawn, 0)  # a returning rank must get the job's seed, rank 0 too
    layer = torch.nn.Linear(COLUMNS, ROWS, bias=False)
    layer.weight = torch.nn.Parameter(initial_weight())
    add_ballast(layer)
    model, row = parallelize(kind, layer)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE, momentum=MOMENTUM)
    job = papilio.attach(model, optimizer, checkpoint=os.environ.get("CHECKPOINT"))

    def log(**fields):
        if job.joined:
            with open(folder / "steps", "a") as file:
                file.write(json.dumps({"rank": rank, "process": process, **fields}) + "\n")

    last = folder / "last"
    for step in job.steps(10**9):
        log(step=step, seed=int(drawn))
        inputs, targets = sample(int(drawn), step, rank)
        (model(inputs[None]) - targets).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        weight, ballast = (p if kind == "ddp" else p.to_local() for p in layer.parameters())
        log(step=step, row=row, weight=weight.tolist(), ballast=ballast.sum().item())
        if last.exists() and step >= int(last.read_text()):
            break
        time.sleep(0.2)  # input: stands for a larger model
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], pathlib.Path(sys.argv[2]))
