"""``member.py MILLIONS ROLE CODEC`` is a member of the jobs of costs.py, with default options.

Its model has a transformer's tensors, and its steps mostly sleep, as if a GPU computed them. It
reports the processor time of its threads, and its memory beyond the model and the optimizer.
"""

import collections
import functools
import json
import pathlib
import re
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import papilio
from papilio._diloco.model import parallel
from papilio._miners.transport.copies import Copies
from papilio._miners.validator.summation import Summation

BATCH = 8
STEP = 3e-9  # seconds per parameter
STRIPES = 24  # a step moves one of so many rows, so the progress of a round is dense
THREADS = {"papilio-rounds": "rounds", "papilio-mail": "server"}


class Model(torch.nn.Module):
    """A quarter of the parameters are in one embedding."""

    def __init__(self, size: int) -> None:
        super().__init__()
        width = 64 * max(1, round((size / 240) ** 0.5 / 64))
        layers = max(1, round(size / 16 / width**2))
        layer = [*[(width, width)] * 4, (4 * width, width), (width, 4 * width), (width,), (width,)]
        shapes = [(size // width - 12 * layers * width, width), *layer * layers]
        self.noise = torch.randn(size // STRIPES, generator=torch.Generator().manual_seed(0))
        self.tensors = torch.nn.ParameterList(torch.full(shape, 0.02) for shape in shapes)
        self.number = 0  # of the latest batch
        self.cue = torch.nn.Parameter(torch.zeros(1, 64))  # only it has a gradient, for audits

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        self.number = int(batch[0]) // BATCH
        return (self.cue * self.noise[self.number :][:64]).sum()


class Optimizer(torch.optim.Optimizer):
    """Adds noise that depends only on the batch. With ``moments``, it has the state of Adam."""

    def __init__(self, model: Model, moments: bool) -> None:
        super().__init__(model.parameters(), {"lr": 1e-3, **({"betas": (0, 0)} if moments else {})})
        self.seconds = 0.0  # of processor time
        self._model = model
        keys = ("exp_avg", "exp_avg_sq") * moments
        # Like Adam's, the state is empty before the first step. Its memory would be on a GPU.
        self._moments = {p: {key: torch.ones_like(p) for key in keys} for p in model.tensors}

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        began = time.thread_time()
        model = self._model
        if model.cue.grad is not None:
            number = model.number
            for index, tensor in enumerate(model.tensors):
                self.state.setdefault(tensor, dict(self._moments[tensor]))
                rows = tensor[number % STRIPES :: STRIPES]
                start = (7919 * number + 104729 * index) % (len(model.noise) - rows.numel())
                rows.add_(model.noise[start:][: rows.numel()].view_as(rows), alpha=1e-3)
        self.seconds += time.thread_time() - began


def resident(field: str) -> int:
    text = pathlib.Path("/proc/self/status").read_text()
    return 1024 * int(re.findall(rf"{field}:\s*(\d+)", text)[0])


def tell(kind: str, **fields: Any) -> None:
    print("REPORT", json.dumps({"kind": kind, **fields}), flush=True)


class Meters:
    def __init__(self) -> None:
        self._seconds: dict[str, float] = collections.defaultdict(float)
        self._base = resident("VmRSS")
        pathlib.Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        self._time(Summation, "products", "uploads")
        self._time(Summation, "add", "uploads")
        self._time(Copies, "_make", "copies")
        parallel.free_cores = lambda: 1  # so that each pass counts for the thread that runs it

    def _time(self, owner: type, name: str, label: str) -> None:
        method: Callable = getattr(owner, name)

        @functools.wraps(method)
        def timed(*arguments: Any) -> Any:
            began = time.thread_time()
            result = method(*arguments)
            self._seconds[label] += time.thread_time() - began
            return result

        setattr(owner, name, timed)

    def read(self) -> dict[str, float]:
        seconds = dict.fromkeys(("rounds", "server", "uploads", "copies"), 0.0) | self._seconds
        for thread in threading.enumerate():
            path = pathlib.Path(f"/proc/self/task/{thread.native_id}/schedstat")
            if thread.name in THREADS and path.exists():
                seconds[THREADS[thread.name]] += int(path.read_text().split()[0]) / 1e9
        return seconds | {"peak": resident("VmHWM") - self._base}


def train(size: int, is_validator: bool, codec: str) -> None:
    model = Model(size)
    optimizer = Optimizer(model, moments=is_validator)
    meters = Meters()

    def on_round(finished: papilio.Round) -> None:
        miners = sum(rank >= 1000 for rank in finished.samples)
        tell("round", number=finished.number, miners=miners, **meters.read())

    job = papilio.DiLoCo(model, optimizer, audit=True, codec=codec, on_round=on_round)
    began = time.thread_time()
    replayed = 0
    for batch in job.batches(DataLoader(range(BATCH * 20_000), BATCH)):  # type: ignore[arg-type]
        if replayed and job.counts:
            tell("replay", steps=replayed, seconds=time.thread_time() - began - optimizer.seconds)
        replayed = 0 if job.counts else replayed + 1
        model(batch).backward()
        time.sleep(STEP * size)  # input: the GPU computes
        optimizer.step()
        optimizer.zero_grad()
        if not replayed:
            began = time.thread_time()
            optimizer.seconds = 0.0


if __name__ == "__main__":
    torch.set_num_threads(1)
    dist.init_process_group("papilio")
    train(round(float(sys.argv[1]) * 1e6), sys.argv[2] == "validator", sys.argv[3])
