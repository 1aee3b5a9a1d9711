"""``swarm_validator.py SECONDS`` is a validator of swarm.py, with rounds of about that length.

It makes no progress itself, and prints the samples and the outer weights of each round.
"""

import base64
import json
import os
import pathlib
import resource
import sys
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset

import papilio

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from bench.miners.swarm_miner import MARK, SIZE

EVERY = 10


class Numbers(Dataset):
    def __len__(self) -> int:
        return 10**7

    def __getitem__(self, index: int) -> int:
        return index


def main() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
    dist.init_process_group("papilio")
    model = torch.nn.Linear(SIZE, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)

    def on_round(one: papilio.Round) -> None:
        weights = job.outer_state_dict()["weight"].numpy().tobytes()
        pages = int(pathlib.Path("/proc/self/statm").read_text().split()[1])
        record = {
            "round": one.number,
            "samples": one.samples,
            "weights": base64.b64encode(weights).decode(),
            "memory": pages * resource.getpagesize(),
            "files": len(os.listdir("/proc/self/fd")),
        }
        print(MARK + json.dumps(record), flush=True)

    options = {"codec": "raw", "outer_lr": 1.0, "norm_limit": None, "overlap": False}
    job = papilio.DiLoCo(model, optimizer, every=EVERY, on_round=on_round, **options)
    for _ in job.batches(DataLoader(Numbers())):
        model.weight.sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(float(sys.argv[1]) / EVERY)


if __name__ == "__main__":
    main()
