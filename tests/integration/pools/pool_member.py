"""``pool_member.py SETTINGS`` trains as one member of a pool, and reports what it has done.

The model counts samples. Each use of one adds its share of the average to ``tally[0]``, and that
share times a random tag to ``tally[1]``, so the final weights show which uses have counted.
"""

import functools
import json
import os
import pathlib
import random
import signal
import sys
import threading
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

import papilio
from papilio._internet import entrance

SAMPLES, EPOCHS, SHARDS = 1200, 2, 12
HELD = 0.25  # seconds per step while the test waits for an event


def tell(kind, **values):
    os.write(1, f"REPORT {json.dumps({'kind': kind, 'time': time.time(), **values})}\n".encode())


def sample(number, settings):
    shift, reverse = settings.get("odd") == "labels", settings.get("odd") == "files"
    number = SAMPLES - 1 - number if reverse else number
    # Only its differing from each earlier draw matters, also in a loader's forked workers.
    noise = random.SystemRandom().random() if settings.get("augments") else 0
    return {"number": number, "label": (number + shift) % 4, "input": 3.0 + number % 5 + noise}


class Plain(IterableDataset):
    def __init__(self, settings, numbers=range(SAMPLES)):
        self.settings, self.numbers, self.next = settings, numbers, 0

    def __iter__(self):
        for number in self.numbers:
            yield produced(sample(number, self.settings), self.settings)


class Stateful(Plain):
    def __iter__(self):
        while self.next < len(self.numbers):
            self.next += 1
            yield produced(sample(self.numbers[self.next - 1], self.settings), self.settings)
        self.next = 0

    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.next = state["next"]


class Sharded(Stateful):
    num_shards = SHARDS

    def shard(self, num_shards, index):
        size = SAMPLES // num_shards
        return Stateful(self.settings, range(index * size, (index + 1) * size))


def produced(one, settings):
    """Counts in a file, because a loader's worker may call it."""
    with open(settings["counter"], "ab", buffering=0) as file:
        file.write(b".")
    return one


def loader_of(settings):
    kind, options = settings["data"], {"num_workers": settings.get("workers", 0)}
    if kind == "indexed":
        rows = [sample(number, settings) for number in range(SAMPLES)]
        dataset, options["shuffle"] = Indexed(settings) if settings.get("augments") else rows, True
    elif kind in (ours := {"plain": Plain, "stateful": Stateful, "sharded": Sharded}):
        dataset = ours[kind](settings)
    else:
        import pool_libraries

        count = functools.partial(produced, settings=settings)
        return pool_libraries.loader_of(settings, count, ours)
    return DataLoader(dataset, settings["batch"], **options)


class Indexed(Dataset):
    def __init__(self, settings):
        self.settings = settings

    def __len__(self):
        return SAMPLES

    def __getitem__(self, number):
        return sample(number, self.settings)


class Counter(nn.Module):
    def __init__(self, settings):
        super().__init__()
        self.tally = nn.Parameter(torch.zeros(2, EPOCHS * SAMPLES, dtype=torch.float64))
        dtype = torch.bfloat16 if settings.get("odd") == "dtype" else torch.float32
        width = 3 + (settings.get("odd") == "shape")
        self.base = nn.Parameter(torch.ones(width, dtype=dtype), requires_grad=False)
        self.norm = nn.BatchNorm1d(1, affine=False) if settings["buffers"] else nn.Identity()

    def forward(self, batch, epoch, tag):
        self.norm(batch["input"].float().repeat(2)[:, None])
        chosen = self.tally[:, epoch * SAMPLES + batch["number"]]
        return -(chosen[0] + tag * chosen[1])


def interrupt_next_start(role, moment):
    """Ctrl-C arrives "before" or "after" start() has created the thread of the rounds."""
    new_thread = role.new_thread

    def interrupted_thread(*arguments):
        role.new_thread = new_thread
        thread = new_thread(*arguments)
        real_start = thread.start

        def start():
            if moment == "after":
                timer = threading.Timer(1.0, real_start)  # input: a thread that begins slowly
                timer.daemon = True
                timer.start()
            signal.raise_signal(signal.SIGINT)

        thread.start = start
        return thread

    role.new_thread = interrupted_thread


def train(settings):
    odd, accumulate = settings.get("odd"), settings["accumulate"]
    torch.manual_seed(settings["seed"])
    model = counter = Counter(settings)
    optimizer = torch.optim.SGD([counter.tally], lr=0.5 if odd == "lr" else 1.0)
    length = 500 if odd == "schedule" else 10**6
    others = [torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: float(step < length))]
    if settings["buffers"]:
        others.append(ema := torch.optim.swa_utils.AveragedModel(counter))
    options = {"checkpoint": settings["folder"], "save_every": 70 if odd == "saves" else 20}
    if diloco := settings["diloco"]:

        def on_round(one):
            tell("round", number=one.number, samples=one.samples)

        # Only the plain mean shows in which round a sample has counted.
        options |= {"every": 5, "codec": "raw", "outer_momentum": 0, "on_round": on_round}
        job = papilio.DiLoCo(model, optimizer, *others, **options)
    else:
        model = nn.parallel.DistributedDataParallel(counter)
        job = papilio.attach(model, optimizer, *others, **options)
    loader, hold = loader_of(settings), pathlib.Path(settings["hold"])
    tags = random.Random(settings["seed"])
    for epoch in job.epochs(1 if odd == "length" else EPOCHS):
        for index, batch in enumerate(job.batches(loader, accumulate), 1):
            tag = tags.uniform(1, 2)
            if job.counts:
                numbers = (epoch * SAMPLES + batch["number"]).tolist()
                tell("batch", step=job.step, rank=settings["key"], numbers=numbers, tag=tag)
            losses = model(batch, epoch, tag)
            (losses.sum() if diloco else losses.mean() / accumulate).backward()
            if index % accumulate == 0:
                optimizer.step()
                optimizer.zero_grad()
                others[0].step()
                if settings["buffers"]:
                    ema.update_parameters(counter)
                if job.step == settings.get("interrupted_in_lock_at"):
                    job._member.handoff.changed.acquire()
                    signal.raise_signal(signal.SIGINT)
                if job.step == 1 and (moment := settings.get("interrupted_in_start")):
                    interrupt_next_start(job._member.role, moment)
                seconds = HELD if hold.exists() else settings["seconds"]
                time.sleep(seconds)  # input: stands for the computation
        if settings.get("collectives"):
            dist.all_reduce(ranks := torch.tensor([2.0 ** dist.get_rank()]), dist.ReduceOp.AVG)
            tell("sum", ranks=ranks.item())
    if settings.get("collectives"):
        ranks = torch.zeros(dist.get_world_size())
        dist.all_gather_into_tensor(ranks, torch.tensor([1.0 + dist.get_rank()]))
        tell("ranks", ranks=[int(one) - 1 for one in ranks if one])
    state = {
        f"{i}.{k}": v
        for i, m in enumerate([counter, *others[1:]])
        for k, v in m.state_dict().items()
    }
    tell("end", state={key: value.tolist() for key, value in state.items()})


if __name__ == "__main__":
    entrance._LISTEN = 3.0  # all members of the test can be dialled
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    dist.init_process_group("papilio")
    train(json.loads(sys.argv[1]))
    dist.destroy_process_group()
