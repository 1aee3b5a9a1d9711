"""One rank of a job: it trains a GPT with Papilio, with torchft, or with Gloo and checkpoints.

The rank appends its events to FOLDER/events.jsonl, and ends after the step that FOLDER/last names.
"""

import argparse
import datetime
import hashlib
import importlib
import itertools
import json
import os
import pathlib
import sys
import time
from collections.abc import Iterator
from typing import Any

import launch
import torch
import torch.distributed as dist
from torch.distributed import GradBucket
from torch.nn.parallel import DistributedDataParallel

import papilio

sys.path.append(str(launch.ROOT / "examples"))

import train_gpt  # noqa: E402

RANK = int(os.environ.get("REPLICA_GROUP_ID") or os.environ["RANK"])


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


def with_papilio(model: Model, optimizer: torch.optim.Adam, folder: pathlib.Path) -> Iterator[int]:
    """Trains, and yields the number of completed steps after each of them."""
    dist.init_process_group("papilio")
    replica = DistributedDataParallel(model)
    attachment = papilio.attach(replica, optimizer)
    for step in attachment.steps(10**9):
        train(replica, optimizer, step << 8 | RANK)
        if attachment.joined:
            yield step + 1


def with_gloo(model: Model, optimizer: torch.optim.Adam, folder: pathlib.Path) -> Iterator[int]:
    # A store for each start: in that of torchrun, Gloo finds the addresses of the ranks before.
    size, attempt = int(os.environ["WORLD_SIZE"]), os.environ["TORCHELASTIC_RESTART_COUNT"]
    store = dist.FileStore(str(folder / f"store-{attempt}"), size)
    dist.init_process_group("gloo", store=store, rank=RANK, world_size=size)
    replica, checkpoint, first = DistributedDataParallel(model), folder / "checkpoint.pt", 0
    if checkpoint.exists():
        first, weights, moments = torch.load(checkpoint)
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    saved = time.monotonic()
    for step in itertools.count(first):
        train(replica, optimizer, step << 8 | RANK)
        if RANK == 0 and time.monotonic() - saved >= launch.CHECKPOINT_SECONDS:
            torch.save((step + 1, model.state_dict(), optimizer.state_dict()), folder / "new.pt")
            (folder / "new.pt").replace(checkpoint)
            saved = time.monotonic()
        yield step + 1


def with_torchft(model: Model, optimizer: torch.optim.Adam, _: pathlib.Path) -> Iterator[int]:
    """The timeouts and the transport are those that torchft's DDP example chooses on CPUs."""
    torchft = importlib.import_module("torchft")
    transport = importlib.import_module("torchft.checkpointing.pg_transport").PGTransport
    second = datetime.timedelta(seconds=1)

    def load(state: dict) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    class Replica(torchft.DistributedDataParallel):
        @staticmethod
        def _comm_hook(state: Any, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
            # The hook of torchft 0.2.0 waits in the same way, but then fails an assertion if the
            # all-reduce has failed, so that one kill ends every replica.
            state.allreduce(bucket.buffer()).wait()
            done: torch.futures.Future[torch.Tensor] = torch.futures.Future()
            done.set_result(bucket.buffer())
            return done

    group = torchft.ProcessGroupGloo(timeout=5 * second)
    manager = torchft.Manager(
        group,
        load,
        lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=1,
        timeout=30 * second,
        replica_id=f"replica{RANK}",
        hostname=launch.LOOPBACK,
        checkpoint_transport=transport(group, 10 * second, torch.device("cpu")),
    )
    replica = Replica(manager, model)
    managed = torchft.Optimizer(manager, optimizer)
    try:
        while True:
            step = manager.current_step()
            train(replica, managed, step << 8 | RANK)
            if manager.current_step() > step:
                yield manager.current_step()
    finally:
        manager.shutdown()


def log(folder: pathlib.Path, kind: str, **fields: object) -> None:
    event = {"kind": kind, "rank": RANK, "pid": os.getpid()}
    clocks = {"at": time.monotonic(), "cpu": time.process_time()}
    with open(folder / "events.jsonl", "a") as file:
        file.write(json.dumps(event | clocks | fields) + "\n")


def main() -> None:
    systems = {"papilio": with_papilio, "torchft": with_torchft, "gloo": with_gloo}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=pathlib.Path)
    parser.add_argument("system", choices=systems)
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
    for step in systems[options.system](model, optimizer, folder):
        log(folder, "step", step=step, samples=model.samples.tolist())
        if last.exists() and step >= int(last.read_text()):
            break
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    log(folder, "end", weights=hashlib.sha256(weights.numpy().tobytes()).hexdigest())
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
