"""Ordinary DDP trainings, as their ranks run them; and each of them in one process, without any
backend, as the measure for the loss.

Steered through files in one folder, since the network may be cut: ``stop`` (the step at which all
end), ``busy.RANK`` (seconds to spend in Python, once), ``slow.RANK``; ranks write ``at.RANK``.
"""

import os
import pathlib
import time
import zlib

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import papilio

KINDS = ("plain", "unused", "batchnorm", "amp", "tiny", "logged")
INPUTS, WIDTH, BATCH = 8, 160, 32  # the gradient has a shard for every rank
SLOWER = 3


def write(path, value):
    """Whole, or not yet."""
    path.with_name(path.name + ".new").write_text(str(value))
    os.replace(path.with_name(path.name + ".new"), path)


def batch(step, rank, size=BATCH):
    chance = torch.Generator().manual_seed(step * 1009 + rank)
    x = torch.randn(size, INPUTS, generator=chance)
    return x, x[:, :1] - x[:, 1:2] + 0.5 * torch.randn(size, 1, generator=chance)


class Model(nn.Module):
    def __init__(self, kind):
        super().__init__()
        torch.manual_seed(0)
        norm = [nn.BatchNorm1d(WIDTH)] if kind == "batchnorm" else []
        layers = [nn.Linear(INPUTS, WIDTH), *norm, nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh()]
        self.body = nn.Sequential(*([] if kind == "tiny" else layers))
        width = INPUTS if kind == "tiny" else WIDTH
        self.heads = nn.ModuleList(nn.Linear(width, 1) for _ in range(1 + (kind == "unused")))

    def forward(self, x, step=0):
        return self.heads[step % len(self.heads)](self.body(x))

    def digest(self):
        return zlib.crc32(torch.cat([p.detach().flatten() for p in self.parameters()]).numpy())

    def held_out(self):
        """By the statistics of this batch: running means have the noise of the last few steps."""
        x, y = batch(10**6, 0, 4096)
        return nn.functional.mse_loss(self(x), y).item()


def optimizer_of(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.5)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)


def undisturbed(kind, ranks, steps):
    model = Model(kind)
    optimizer, schedule = optimizer_of(model)
    for step in range(steps):
        optimizer.zero_grad()
        for x, y in (batch(step, rank) for rank in range(ranks)):
            (nn.functional.mse_loss(model(x, step), y) / ranks).backward()
        optimizer.step()
        schedule.step()
    return model.held_out()


def train(kind, attached, folder, pace):
    """``pace``: seconds that the device of a rank takes for a step."""
    folder, rank = pathlib.Path(folder), dist.get_rank()
    model = DistributedDataParallel(Model(kind), find_unused_parameters=kind == "unused")
    optimizer, schedule = optimizer_of(model)
    scaler = torch.amp.GradScaler("cpu", growth_interval=10, enabled=kind == "amp")
    job = papilio.attach(model, optimizer, schedule, scaler) if attached else None
    stop, busy, slow = (folder / name for name in ("stop", f"busy.{rank}", f"slow.{rank}"))
    step, digests, slow_steps = 0, {}, 0
    while not stop.exists() or step < int(stop.read_text()):
        if busy.exists():
            end = time.monotonic() + float(busy.read_text())
            while time.monotonic() < end:
                time.sleep(0.01)  # input: the other work
                sum(range(10_000))
            busy.unlink()
        slow_steps += slow.exists()
        time.sleep(pace * (SLOWER if slow.exists() else 1))  # input: the device's computation
        x, y = batch(step, rank)
        with torch.autocast("cpu", torch.float16, enabled=kind == "amp"):
            loss = nn.functional.mse_loss(model(x, step), y)
        optimizer.zero_grad()
        scaler.scale(loss).backward()
        if kind == "logged":
            dist.all_reduce(loss.detach())
        scaler.step(optimizer)
        scaler.update()
        schedule.step()
        step = job.step if job else step + 1
        digests[step] = model.module.digest()
        write(folder / f"at.{rank}", step)
    return {
        "digests": digests,
        "loss": model.module.held_out(),
        "received": job.states_received if job else 0,
        "slow_steps": slow_steps,
    }
