"""One of the two ranks of state_costs.py: state_rank.py save|return PARAMETERS.

It appends what attach() and each boundary between two steps have cost to costs.jsonl.
"""

import json
import os
import signal
import sys
import time
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import papilio

TENSORS = 48
SAVE_EVERY = 8
SAVES = 4
WAIT = 1e-8  # seconds per step and parameter, in which the disk can finish the previous save


class Model(torch.nn.Module):
    def __init__(self, parameters: int) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(
            torch.rand(parameters // TENSORS) for _ in range(TENSORS)
        )

    def forward(self) -> torch.Tensor:
        return sum(weights.mean() for weights in self.weights)


class Optimizer(torch.optim.Optimizer):
    """It has the state of AdamW, and a step that changes every tensor but takes almost no time."""

    def __init__(self, model: Model) -> None:
        super().__init__(model.parameters(), {"lr": 1e-3})
        for weights in model.weights:
            self.state[weights] = {key: torch.ones_like(weights) for key in ("first", "second")}

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for weights, moments in self.state.items():
            for tensor in (weights, *moments.values()):
                tensor[:: 1 << 14] += self.defaults["lr"]


class Stopwatch:
    def __init__(self) -> None:
        self._elapsed = time.monotonic()
        self._cpu = time.process_time()

    def record(self, kind: str, step: int) -> None:
        costs = {
            "elapsed": time.monotonic() - self._elapsed,
            "cpu": time.process_time() - self._cpu,
        }
        with open("costs.jsonl", "a") as file:
            file.write(json.dumps(costs | dict(kind=kind, rank=dist.get_rank(), step=step)) + "\n")


def main(part: str, parameters: int) -> None:
    dist.init_process_group("papilio")
    model = Model(parameters)
    optimizer = Optimizer(model)
    replica = DistributedDataParallel(model, gradient_as_bucket_view=True)
    save_every = SAVE_EVERY if part == "save" else None
    watch = Stopwatch()
    job = papilio.attach(replica, optimizer, checkpoint="saved", save_every=save_every)
    is_restarted = not job.joined
    if part == "return" and not is_restarted:
        watch.record("resume", job.step)
    # A loop saves at its end. The second job ends only after the return.
    for index, step in enumerate(job.steps(SAVE_EVERY * SAVES + 2 if save_every else 10**6)):
        if index > 0:
            watch.record(part, step)
        if is_restarted and job.joined and "returned" not in job.values:
            watch.record("returned", step)
            job.values["returned"] = step
        if step >= job.values.get("returned", step) + 3:
            break
        if part == "return" and dist.get_rank() == 1 and index == 3 and not is_restarted:
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        time.sleep(0.02 + WAIT * parameters)
        replica().backward()
        watch = Stopwatch()
        optimizer.step()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
