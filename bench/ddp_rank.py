"""One rank of bench/ddp.py: training steps under DDP, and their parts alone."""

import argparse
import datetime
import os
import random
import sys
import time
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import papilio  # noqa: F401 - registers the backend
from papilio.bench import hosts

CONTEXT = 64  # bytes of text in a sequence; as in examples/train_gpt.py
BUCKET = 25 << 20  # bytes; as DDP's own
BACKENDS = ("papilio", "gloo")
COMPUTE = "compute"  # forward, backward and optimizer without any communication


class Model(NamedTuple):
    name: str
    width: int
    layers: int
    heads: int
    sequences: int  # per rank and step


class Place(NamedTuple):
    """Where a rank is to be."""

    rank: int
    ranks: int
    store: tuple  # address, port
    host: str | None  # its network namespace


class Subject:
    """One model, wrapped by DDP for each backend. Measured are ``compute``, and for each backend
    ``step`` (all of it) and ``communication`` (as many gradients, and nothing else)."""

    def __init__(self, model: Model, groups: dict, build):
        self.groups = groups
        self.models, self.optimizers = {}, {}
        for name, group in groups.items():
            torch.manual_seed(0)
            module = build(model.width, model.layers, model.heads)
            self.models[name] = DistributedDataParallel(
                module, process_group=group, gradient_as_bucket_view=True
            )
            self.optimizers[name] = torch.optim.SGD(module.parameters(), lr=1e-4)
        self.numel = sum(p.numel() for p in module.parameters())
        text = torch.randint(256, (model.sequences, CONTEXT + 1))
        self.inputs, self.targets = text[:, :-1], text[:, 1:]
        whole, rest = divmod(self.numel, BUCKET // 4)
        self.gradients = [torch.zeros(BUCKET // 4) for _ in range(whole)] + [torch.zeros(rest)]

    def ways(self, steps_only: bool) -> list:
        if steps_only:
            return [(name, "step") for name in self.groups]
        parts = [(name, part) for name in self.groups for part in ("step", "communication")]
        return [(COMPUTE, COMPUTE), *parts]

    def run(self, name: str, part: str) -> None:
        if part == "communication":
            group = self.groups[name]
            works = [dist.all_reduce(g, group=group, async_op=True) for g in self.gradients]
            for work in works:
                work.wait()
        elif part == COMPUTE:
            first = next(iter(self.models))
            with self.models[first].no_sync():
                self._step(first)
        else:
            self._step(name)

    def _step(self, name: str) -> None:
        logits = self.models[name](self.inputs)
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), self.targets.flatten())
        loss.backward()
        self.optimizers[name].step()
        self.optimizers[name].zero_grad(set_to_none=False)


def start(place: Place) -> dict:
    if place.host is not None:
        hosts.enter(place.host)
    os.environ.update(
        MASTER_ADDR=place.store[0],
        MASTER_PORT=str(place.store[1]),
        TORCHELASTIC_USE_AGENT_STORE="True",
        RANK=str(place.rank),
        WORLD_SIZE=str(place.ranks),
        GLOO_SOCKET_IFNAME="eth0" if place.host else "lo",
    )
    torch.set_num_threads(1)
    limit = datetime.timedelta(seconds=120)
    dist.init_process_group("papilio", timeout=limit)
    return {"papilio": dist.group.WORLD, "gloo": dist.new_group(backend="gloo", timeout=limit)}


def measure(options: argparse.Namespace, models: list, build, answer) -> None:
    """Receives its Place. Sends, for each model, its number of parameters and [name, part, begin,
    end, processor time] of each call, in seconds of the clock that all ranks share; an error as
    text."""
    try:
        groups = start(answer.recv())
        found = []
        for model in models:
            subject = Subject(model, groups, build)
            order = random.Random(options.seed)
            calls = []
            # Two turns warm up, because DDP rebuilds its buckets in the second step.
            for turn in range(options.steps + 2):
                ways = subject.ways(options.steps_only or turn == 0)
                for name, part in order.sample(ways, len(ways)):
                    dist.barrier(groups["gloo"])
                    begin, used = time.monotonic(), time.process_time()
                    subject.run(name, part)
                    if turn >= 2:
                        used = time.process_time() - used
                        calls.append((name, part, begin, time.monotonic(), used))
            found.append((subject.numel, calls))
            del subject
        dist.destroy_process_group()
        answer.send(found)
    except Exception as error:  # whatever it is, it is the answer
        answer.send(f"{type(error).__name__}: {error}")
    sys.stdout.flush()
    os._exit(0)  # a fork of the parent: its exit handlers are not this process's
