"""Parts of the training scripts in the tests of audits."""

import random

import torch
import torch.distributed as dist
from torch import nn

from papilio._job.audits import auditor

PREAMBLE = "from scripts import *\nfrom audited import *\nmodel, optimizer = audited()\n"


def audited(width=4096, device="cpu"):
    """The default width gives each of a few ranks a shard, also with int8."""
    auditor.secret = random.Random(dist.get_rank())
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(8, width), nn.Tanh(), nn.Dropout(0.2), nn.Linear(width, 8))
    net.to(device)
    return nn.parallel.DistributedDataParallel(net), torch.optim.SGD(net.parameters(), 1e-3)


class EveryStep(random.Random):
    def random(self):
        return 0.0

    def getrandbits(self, bits):  # or else choice() would use random()
        return super().getrandbits(bits)


def audit_every_step():
    auditor.secret = EveryStep(dist.get_rank())


def work(model, rank, step, part=8):
    inputs = torch.randn(8, 8, generator=torch.Generator().manual_seed(step * 9 + rank))[:part]
    inputs = inputs.to(next(model.parameters()).device)
    return (model(inputs) - inputs).square().mean()


def run(job, model, optimizer, steps, loss_of=work):
    for step in job.steps(steps):
        optimizer.zero_grad()
        loss_of(model, dist.get_rank(), step).backward()
        optimizer.step()


def record(job):
    scores = sorted(job.scores(), key=lambda one: one.ranks)
    return {
        "convicted": sorted(job.convicted),
        "samples": [one.samples for one in scores],
        "scores": [one.score for one in scores],
        "audits": sum(one.audits for one in scores),
        "unverified": [one.unverified for one in scores],
        "failed": [one.failed_audits for one in scores],
    }
