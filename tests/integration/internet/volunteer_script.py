"""Trains until the file STOP exists: ``volunteer_script.py STOP [CHECKPOINTS]``.

Each rank's gradient has one element, its own, so the average shows who took part, and the weights
add up to the number of steps.
"""

import json
import os
import sys
import time

import torch
import torch.distributed as dist

import papilio
from papilio._backend.group.group import Group

dist.init_process_group("papilio")
rank, size, world = dist.get_rank(), dist.get_world_size(), Group.of()
first_three = dist.new_group([0, 1, 2])
for attempt in (
    lambda: dist.all_gather_object([0] * size, 1),
    lambda: dist.new_group(backend="gloo"),
):
    try:
        attempt()
    except (dist.DistBackendError, ValueError) as error:
        print(error)

layer = torch.nn.Linear(size, 1, bias=False, dtype=torch.float64)
torch.nn.init.zeros_(layer.weight)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=1, maximize=True)
saving = {"checkpoint": sys.argv[2], "save_every": 10} if sys.argv[2:] else {}
job = papilio.attach(model, optimizer, **saving)
own = torch.eye(size, dtype=torch.float64)[rank]
for step in job.steps(10**6):
    optimizer.zero_grad()
    time.sleep(0.05)  # input: stands for the computation
    model(own).backward()
    members = layer.weight.grad[0].nonzero().flatten().tolist()
    optimizer.step()
    group, stop = own.clone(), torch.tensor([float(os.path.exists(sys.argv[1]))])
    if rank < 3:
        dist.all_reduce(group, group=first_three)
    dist.all_reduce(stop)
    if job.joined:
        line = {"step": step, "members": members, "group": group.nonzero().flatten().tolist()}
        line["links"] = sum(link["state"] != "ended" for link in world.network().links())
        gathers = (one.nbytes for one in world.reports(50) if "gather" in one.op)
        line["largest_gather"] = max(gathers, default=0)
        print("REPORT", json.dumps(line | {"kind": "step", "weights": layer.weight[0].tolist()}))
        if stop:
            break
dist.all_reduce(own, group=dist.new_group())
print(f"a new group has {own.nonzero().flatten().tolist()}")
dist.destroy_process_group()
