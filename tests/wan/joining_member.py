"""A member of a DiLoCo job with 100 MB of weights, whose steps take a second."""

import json
import os
import time

import torch
import torch.distributed as dist

import papilio

dist.init_process_group("papilio")
model = torch.nn.Linear(5000, 5000, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
model.weight.grad = torch.randn(5000, 5000, generator=torch.Generator().manual_seed(os.getpid()))


def on_round(one):
    record = {"step": one.number, "counted": len(one.samples), "weights": one.digest}
    print("step record:", json.dumps(record), flush=True)


job = papilio.DiLoCo(model, optimizer, every=40, on_round=on_round)
for _ in job.steps(10_000):
    began = time.monotonic()
    optimizer.step()
    time.sleep(max(0, began + 1 - time.monotonic()))  # input: the length of a step
