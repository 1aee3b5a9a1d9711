"""One rank of a job: it trains a GPT with DDP and attach().

The rank appends its events to FOLDER/events.jsonl, and ends after the step that FOLDER/last names.
"""

import argparse
import hashlib
import json
import os
import pathlib
import sys
import time

import launch
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import papilio

sys.path.append(str(launch.ROOT / "examples"))

import train_gpt  # noqa: E402

RANK = int(os.environ["RANK"])


class Model(torch.nn.Module):
    """A GPT that counts, for each rank, the samples whose gradients have reached it.

    The counts are a parameter, so they go through the same all-reduces, checkpoints and state
    transfers as the weights. A step that is discarded or rolled back therefore does not count.
    """

    def __init__(self, ranks: int, width: int, layers: int) -> None:
        super().__init__()
        self.samples = torch.nn.Parameter(torch.zeros(ranks))
        self.gpt = train_gpt.GPT(width, layers)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        return train_gpt.loss_of(self.gpt, text[:, :-1], text[:, 1:]) + self.samples[RANK]

    @torch.no_grad()
    def count(self, *_: object) -> None:
        """Runs before each optimizer step. Adam leaves a parameter with zero gradients alone."""
        if self.samples.grad is not None:
            self.samples += (self.samples.grad != 0) * train_gpt.BATCH
            self.samples.grad.zero_()


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer, seed: int) -> None:
    shape = (train_gpt.BATCH, train_gpt.CONTEXT + 1)
    optimizer.zero_grad()
    model(torch.randint(256, shape, generator=torch.Generator().manual_seed(seed))).backward()
    optimizer.step()


def log(folder: pathlib.Path, kind: str, **fields: object) -> None:
    event = {"kind": kind, "rank": RANK, "pid": os.getpid()}
    clocks = {"at": time.monotonic(), "cpu": time.process_time()}
    with open(folder / "events.jsonl", "a") as file:
        file.write(json.dumps(event | clocks | fields) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=pathlib.Path)
    for name in ("ranks", "width", "layers", "steps_alone"):
        parser.add_argument(name, type=int)
    options = parser.parse_args()
    folder = options.folder
    torch.manual_seed(0)
    model = Model(options.ranks, options.width, options.layers)
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-4)  # This imports more of torch.
    optimizer.register_step_pre_hook(model.count)
    for seed in range(options.steps_alone):
        train(model, optimizer, seed)
    log(folder, "ready", memory=launch.memory(os.getpid()))
    last = folder / "last"
    dist.init_process_group("papilio")
    replica = DistributedDataParallel(model)
    job = papilio.attach(replica, optimizer)
    for step in job.steps(10**9):
        samples = model.samples[RANK].item()
        train(replica, optimizer, step << 8 | RANK)
        if not job.joined:
            continue
        log(folder, "step", step=step + 1, counted=model.samples[RANK].item() > samples)
        if last.exists() and step + 1 >= int(last.read_text()):
            break
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    log(folder, "end", weights=hashlib.sha256(weights.numpy().tobytes()).hexdigest())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
