"""Trains a classifier with DiLoCo and any number of miners, whose work is replayed and scored.

papilio run --start examples/train_diloco_miners.py              # the owner is a validator
papilio invite --no-slot --name anna > anna.invite
papilio run --join anna.invite examples/train_diloco_miners.py   # try --cheat noise
papilio scores job.ledger
"""

import argparse
import time
import zlib

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

import papilio

BATCH, EVERY, RATE = 32, 30, 1e-3
CENTRES = torch.randn(10, 64, generator=torch.Generator().manual_seed(0)) / 3


def sample(seed: int, count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Noisy points around ten centres, and their labels."""
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(10, (count,), generator=generator)
    return CENTRES[labels] + torch.randn(count, 64, generator=generator), labels


def loss_of(model: nn.Module, points: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    device = next(model.parameters()).device
    return nn.functional.cross_entropy(model(points.to(device)), labels.to(device))


def network() -> nn.Module:
    hidden = [nn.Linear(64, 384), nn.ReLU(), nn.Linear(384, 384), nn.ReLU()]
    return nn.Sequential(*hidden, nn.Linear(384, 10))


def cheat(kind: str, model: nn.Module, batch: list, step: int, outer: list[dict]) -> None:
    """Takes the place of the backward pass."""
    if kind == "half" and step % 2:
        loss_of(model, *batch).backward()
    for name, parameter in model.named_parameters():
        if kind == "noise":
            parameter.grad = torch.randn_like(parameter) / 100
        elif kind == "average" and outer:
            parameter.data += (outer[-1][name] - outer[0][name]) / EVERY


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--samples", type=int, default=300_000)
    parser.add_argument("--ledger", default="job.ledger")
    parser.add_argument("--delay", type=float, default=0.02, help="seconds added to each step")
    parser.add_argument("--cheat", choices=["noise", "zeros", "average", "half"])
    args = parser.parse_args()
    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":  # ranks share the GPUs if there are too few
        torch.cuda.set_device(dist.get_node_local_rank(0) % torch.cuda.device_count())
    dist.init_process_group("papilio")
    model, copy, held_out = network().to(device), network().to(device), sample(1, 8192)
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE)
    outer: list[dict] = []  # the last two outer weights

    def report(what: str, weights: dict) -> None:
        copy.load_state_dict(weights)
        with torch.no_grad():
            loss, flat = loss_of(copy, *held_out), parameters_to_vector(copy.parameters())
        digest = zlib.crc32(flat.cpu().numpy())
        print(f"{what}: {job.samples} samples, held-out loss {loss:.4f}, weights {digest:08x}")

    def on_round(one: papilio.Round) -> None:
        outer[:] = [*outer[-1:], job.outer_state_dict()]
        if dist.get_rank() == papilio.leader() and one.number % 4 == 1:
            report(f"round {one.number}", outer[-1])

    job = papilio.DiLoCo(
        model,
        optimizer,
        every=EVERY,
        on_round=on_round,
        audit=True,
        audit_every=10,
        ledger=args.ledger,
    )
    loader, trained = DataLoader(TensorDataset(*sample(2, args.samples)), BATCH, shuffle=True), 0
    for step, batch in enumerate(job.batches(loader)):
        optimizer.param_groups[0]["lr"] = RATE * max(0.05, 1 - job.samples / args.samples)
        if args.cheat and job.counts:  # it is honest in its trials
            cheat(args.cheat, model, batch, step, outer)
        else:
            loss_of(model, *batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        trained += len(batch[1]) * job.counts
        time.sleep(args.delay)
    report(f"this rank has trained on {trained} samples", model.state_dict())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
