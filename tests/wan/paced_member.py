"""A member of a DiLoCo job with a million weights. Its arguments are `every` and a step's time."""

import json
import sys
import time

import torch
import torch.distributed as dist

import papilio

every, seconds = sys.argv[1:]
dist.init_process_group("papilio")
model = torch.nn.Linear(1000, 1000, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
model.weight.grad = torch.randn(1000, 1000, generator=torch.manual_seed(dist.get_rank()))


def on_round(one):
    record = {"step": one.number, "counted": len(one.samples), "weights": one.digest}
    times = {"seconds": one.seconds, "transfer": one.transfer_seconds}
    print("step record:", json.dumps(record | times), flush=True)


every = int(every) if every.isdigit() else every
job = papilio.DiLoCo(model, optimizer, every=every, on_round=on_round)
for _ in job.steps(100_000):
    optimizer.step()
    time.sleep(float(seconds))  # input: the length of a step
