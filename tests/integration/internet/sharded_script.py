"""A member that shards its model if it has several ranks, and trains until a file exists."""

import json
import os
import pathlib
import sys
import zlib

import torch
import torch.distributed as dist

import papilio
from papilio._job.transfer.library import Missing
from papilio._miners.client.download import Download

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "support"))

from diloco_scripts import compute, network, sharded_if_possible, whole_state

stop, folder = map(pathlib.Path, sys.argv[1:])
dist.init_process_group("papilio")
model, _ = network(dist.get_rank())
model[0].requires_grad_(False)
model, optimizer = sharded_if_possible(model, torch.optim.AdamW, 0.01)


def on_round(one):
    print("REPORT", json.dumps({"kind": "step", "members": sorted(one.samples)}), flush=True)


async def fetch_unless_missed(download, round, fetch=Download.fetch_result):
    if (request := stop.with_name(f"miss{dist.get_rank()}")).exists():
        request.unlink()
        raise Missing
    return await fetch(download, round)


Download.fetch_result = fetch_unless_missed
job = papilio.DiLoCo(
    model, optimizer, every=5, overlap=False, on_round=on_round, checkpoint=folder, save_every=50
)
for _ in job.steps(10**6):
    compute(0.01)
    inputs = torch.randn(32, 8)
    optimizer.zero_grad()
    (loss := (model(inputs) - inputs).square().mean()).backward()
    optimizer.step()
    if stop.exists() and os.environ["LOCAL_WORLD_SIZE"] == "1" and loss < 0.3:
        break
job.finish()
print("final state:", zlib.crc32(str(whole_state(model)).encode()), flush=True)
