"""Trains on two ranks. ``stored-76d0ad28`` has what commit 76d0ad28 wrote in ``train(folder, 1)``,
and its ``resumed.json`` what that commit returned from a further ``train(folder, 2)``."""

import pathlib

import program_661febc7 as earlier
import torch
import torch.distributed as dist
from program_661febc7 import SAMPLES, new_model, train_step

import papilio


def train_with_the_default_codec(folder, epochs):
    """Only finish() starts a round, so the result does not depend on the ranks' speed."""
    model, optimizer = new_model()
    rounds = []
    stored = {"checkpoint": folder / "diloco", "keep": 1}
    job = papilio.DiLoCo(model, optimizer, on_round=rounds.append, **stored)
    while job.step < 4 * epochs:
        for _ in range(2):
            train_step(model, optimizer, [job.step])
        job.finish()
    job.close(well=True)
    weights = [round(weight, 3) for weight in model.weight[0].tolist()]
    return {"diloco": weights, "noise": [record.noise_share for record in rounds]}


def train_one_declared_replica(folder, epochs):
    """Each rank holds another part of the model, and both read the same batches."""
    model, optimizer = new_model(rows=1 + dist.get_rank())
    job = papilio.attach(model, optimizer, replicas=[[0, 1]], checkpoint=folder / "parts", keep=1)
    loader = torch.utils.data.DataLoader(range(SAMPLES), batch_size=4)
    for _ in job.epochs(epochs):
        for batch in job.batches(loader, same=[[0, 1]]):
            train_step(model, optimizer, batch)
    job.close(well=True)
    parts = [None, None]
    dist.all_gather_object(parts, model.weight.tolist())
    return {"parts": parts}


class Wrapper:
    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        return (torch.eye(SAMPLES)[batch] for batch in self.loader)


def train_with_a_wrapper(folder, stop):
    """``checkpoints/format-5-wrapper`` is from ``stop=1``. Each sample adds 0.5 in each epoch."""
    net, _ = new_model()
    optimizer = torch.optim.SGD(net.parameters(), lr=1.0, maximize=True)
    model = torch.nn.parallel.DistributedDataParallel(net)
    loader = Wrapper(torch.utils.data.DataLoader(range(SAMPLES), batch_size=2, shuffle=True))
    job = papilio.attach(model, optimizer, checkpoint=folder)
    for _ in job.epochs(2):
        for batch in job.batches(loader):
            optimizer.zero_grad()
            model(batch).sum().backward()
            optimizer.step()
            if job.step == stop:
                job.save()
                return None
    return net.weight[0].tolist()


def train(folder, epochs):
    folder = pathlib.Path(folder)
    return {
        **earlier.train_synchronously(folder, epochs),
        **train_with_the_default_codec(folder, epochs),
        **train_one_declared_replica(folder, epochs),
    }
