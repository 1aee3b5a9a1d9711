"""The ranks' programs: a character model with dropout and bf16, for which rank 3 has other text."""

import argparse
import os
import pathlib
import signal
import time
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch import nn

import papilio

CONTEXT = 8
TEXTS = [
    torch.tensor(list(text.encode())).unfold(0, CONTEXT + 1, 1)
    for text in ("".join(topics.values()), pathlib.Path(argparse.__file__).read_text())
]
TRAINED = [text[: -len(text) // 10] for text in TEXTS]
HELD_OUT = [text[-len(text) // 10 + CONTEXT :][::4] for text in TEXTS]


def build(width, group=None):
    torch.manual_seed(0)
    layers = [nn.Embedding(256, 16), nn.Flatten(), nn.Linear(16 * CONTEXT, width), nn.GELU()]
    net = nn.Sequential(*layers, nn.Dropout(0.1), nn.Linear(width, 256))
    model = nn.parallel.DistributedDataParallel(net, process_group=group)
    return model, torch.optim.AdamW(net.parameters(), 2e-3, fused=True)


def loss_of(model, rows):
    with torch.autocast("cpu", torch.bfloat16):
        return nn.functional.cross_entropy(model(rows[:, :-1]), rows[:, -1])


def work(model, rank, step, batch=8):
    text = TRAINED[rank == 3]
    return loss_of(model, text[torch.randint(len(text), (batch,))])


def soak(steps, ledger, deaths):
    """The rank dies in the step ``deaths[rank]``, while the others wait for its gradient."""
    rank, (model, optimizer) = dist.get_rank(), build(16)
    job = papilio.attach(model, optimizer, audit=work, samples=8, ledger=ledger)
    for step in job.steps(steps):
        optimizer.zero_grad()
        loss = work(model, rank, step)
        if step >= deaths[rank] and "PAPILIO_REJOIN" not in os.environ:
            os.kill(os.getpid(), signal.SIGKILL)
        loss.backward()
        optimizer.step()
    scores = job.scores()
    return {
        "convicted": job.convicted,
        "audits": sum(one.audits for one in scores),
        "failed audits": sum(one.failed_audits for one in scores),
        "digest": hash(tuple(nn.utils.parameters_to_vector(model.parameters()).tolist())),
    }


def cost(steps, ledger, batch):
    """Two jobs with the same data and dropout take turns, so that noise affects both alike."""

    def paired(model, rank, step):
        torch.default_generator.manual_seed(4 * step + rank)
        return work(model, rank, step, batch)

    jobs, wall, cpu = [], [0.0, 0.0], [0.0, 0.0]
    for arguments in ({}, {"audit": paired, "ledger": ledger}):
        group = dist.new_group() if arguments else None
        model, optimizer = build(192, group)
        loop = papilio.attach(model, optimizer, group=group, **arguments).steps(steps)
        jobs.append((model, optimizer, loop))
    for _, _, loop in jobs:
        next(loop)
    for step in range(steps):
        for index, (model, optimizer, loop) in enumerate(jobs):
            began = time.perf_counter(), time.process_time()
            optimizer.zero_grad()
            paired(model, dist.get_rank(), step).backward()
            optimizer.step()
            next(loop, None)
            dist.barrier()
            wall[index] += 1e3 * (time.perf_counter() - began[0]) / steps
            cpu[index] += 1e3 * (time.process_time() - began[1]) / steps
    with torch.no_grad():
        losses = [[loss_of(m.module.eval(), text).item() for m, *_ in jobs] for text in HELD_OUT]
    return [wall, cpu, *losses]
