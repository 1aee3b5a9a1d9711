"""Trains a small language model on the text files in ./data, in a job that anybody can join.

papilio run --start --open --share data train_open.py   # prints the join code
papilio run --join CODE                                 # on any other machine
"""

import argparse
import pathlib
import time
import zlib

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import papilio

CONTEXT, WIDTH = 8, 256


def read_text(folder: str) -> TensorDataset:
    """Each sample has some bytes, and the byte that follows them."""
    text = b"".join(path.read_bytes() for path in sorted(pathlib.Path(folder).glob("*.txt")))
    if len(text) <= CONTEXT:
        raise SystemExit(f"put some .txt files into the folder {folder}")
    windows = torch.frombuffer(bytearray(text), dtype=torch.uint8).long().unfold(0, CONTEXT + 1, 1)
    return TensorDataset(windows[:, :-1], windows[:, -1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--delay", type=float, default=0.02, help="seconds added to each step")
    args = parser.parse_args()
    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":  # ranks share the GPUs if there are too few
        torch.cuda.set_device(dist.get_node_local_rank(0) % torch.cuda.device_count())
    dist.init_process_group("papilio")
    layers = [nn.Embedding(256, WIDTH // CONTEXT), nn.Flatten(), nn.Linear(WIDTH, WIDTH), nn.GELU()]
    model = nn.Sequential(*layers, nn.Linear(WIDTH, 256)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
    loader = DataLoader(read_text("data"), batch_size=32, shuffle=True)
    job = papilio.DiLoCo(
        model,
        optimizer,
        audit=True,
        audit_every=15,
        ledger="job.ledger",
        checkpoint="saved",
        save_every=300,
        on_round=print,
    )
    for _ in job.epochs(args.epochs):
        for context, following in job.batches(loader):
            loss = nn.functional.cross_entropy(model(context.to(device)), following.to(device))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            job.report_loss(loss)
            time.sleep(args.delay)
    weights = nn.utils.parameters_to_vector(model.parameters()).detach().cpu()
    print(f"finished with {job.samples} samples, weights {zlib.crc32(weights.numpy()):08x}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
