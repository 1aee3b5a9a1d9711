"""Trains a classifier with miners whose work is audited and scored.

papilio run --start examples/train_miners.py              # the owner is a validator
papilio invite --role miner --name anna > anna.invite
papilio run --join anna.invite examples/train_miners.py   # add --cheat noise to be convicted
papilio scores job.ledger
"""

import argparse
import zlib

import torch
import torch.distributed as dist
from torch import nn

import papilio

BATCH = 32
CENTRES = torch.randn(10, 64, generator=torch.Generator().manual_seed(0)) / 3


def sample(seed: int, count: int, model: nn.Module) -> tuple[torch.Tensor, torch.Tensor]:
    """Noisy points around ten centres, and their labels, on the model's device.

    They are drawn on the CPU, so that members with different devices get the same ones.
    """
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(10, (count,), generator=generator)
    points = CENTRES[labels] + torch.randn(count, 64, generator=generator)
    device = next(model.parameters()).device
    return points.to(device), labels.to(device)


def work(model: nn.Module, rank: int, step: int, count: int = BATCH) -> torch.Tensor:
    """The loss of a rank in a step. Validators call it for other ranks to audit them."""
    points, labels = sample(2 + step * dist.get_world_size() + rank, BATCH, model)
    return nn.functional.cross_entropy(model(points[:count]), labels[:count])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--ledger", default="job.ledger")
    parser.add_argument("--cheat", choices=["noise", "negate", "half"])
    args = parser.parse_args()
    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":  # ranks share the GPUs if there are too few
        torch.cuda.set_device(dist.get_node_local_rank(0) % torch.cuda.device_count())
    dist.init_process_group("papilio")
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)).to(device)
    model = nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    job = papilio.attach(model, optimizer, audit=work, samples=BATCH, ledger=args.ledger)

    count = BATCH // 2 if args.cheat == "half" else BATCH
    for parameter in model.parameters():
        if args.cheat == "noise":
            parameter.register_hook(lambda gradient: torch.randn_like(gradient) * gradient.std())
        elif args.cheat == "negate":
            parameter.register_hook(lambda gradient: -5 * gradient)

    points, labels = sample(1, 4096, model)
    for step in job.steps(args.steps):
        work(model, dist.get_rank(), step, count).backward()
        optimizer.step()
        optimizer.zero_grad()
        if job.joined and (step + 1) % 5 == 0:
            with torch.no_grad():
                loss = nn.functional.cross_entropy(module(points), labels)
                flat = nn.utils.parameters_to_vector(module.parameters())
            weights = zlib.crc32(flat.cpu().numpy())
            print(f"step {step + 1}: held-out loss {loss:.4f}, weights {weights:08x}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
