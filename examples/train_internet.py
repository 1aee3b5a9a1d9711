"""Trains a classifier with members that join over the internet at any time.

    papilio run --start examples/train_internet.py              # on the owner's machine
    papilio invite --role miner > anna.invite
    papilio run --join anna.invite examples/train_internet.py   # on Anna's machine

After each step, all members print the same checksum of their weights.
"""

import argparse
import time
import zlib

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import papilio


def dataset() -> TensorDataset:
    """Noisy points around ten centres. Every member generates the whole dataset."""
    generator = torch.Generator().manual_seed(0)
    centres = torch.randn(10, 128, generator=generator)
    labels = torch.randint(10, (8192,), generator=generator)
    return TensorDataset(centres[labels] / 3 + torch.randn(8192, 128, generator=generator), labels)


def contributors() -> int:
    report = papilio.last_report()
    return min((len(chunk.contributors) for chunk in report.chunks), default=1) if report else 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=20)
    args = parser.parse_args()
    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":  # ranks share the GPUs if there are too few
        torch.cuda.set_device(dist.get_node_local_rank(0) % torch.cuda.device_count())
    dist.init_process_group("papilio")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(128, 256), nn.ReLU(), nn.Linear(256, 10))
    model = nn.parallel.DistributedDataParallel(model.to(device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
    loader = DataLoader(dataset(), batch_size=32, shuffle=True)
    job = papilio.attach(model, optimizer)
    for _ in job.epochs(args.epochs):
        for points, labels in job.batches(loader):
            time.sleep(0.1)  # This stands for a bigger model.
            loss = nn.functional.cross_entropy(model(points.to(device)), labels.to(device))
            loss.backward()
            members = contributors()
            optimizer.step()
            optimizer.zero_grad()
            if job.joined:
                weights = nn.utils.parameters_to_vector(model.parameters()).detach().cpu()
                print(
                    f"step {job.step}: loss {loss.item():.4f}, members {members}, "
                    f"weights {zlib.crc32(weights.numpy()):08x}",
                    flush=True,
                )
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
