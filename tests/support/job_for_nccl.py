"""A job that asks for NCCL beside Gloo. Rank 1 dies once, and has to recall a broadcast."""

import os
import pathlib
import random
import signal
import time

import torch
import torch.distributed as dist

import papilio

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("cpu:gloo,cuda:nccl")
name = [random.SystemRandom().random()]
dist.broadcast_object_list(name)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256).cuda())
optimizer = torch.optim.SGD(model.parameters(), 2**-10)
job = papilio.attach(model, optimizer)
killed = pathlib.Path("killed")
for step in job.steps(100_000):
    model(torch.ones(2, 256).cuda()).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if rank == 1 and step == 10 and not killed.exists():
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    has_returned = torch.tensor([float(job.states_received > 0)])
    dist.all_reduce(has_returned, dist.ReduceOp.MAX)
    if has_returned.item():
        break
    time.sleep(0.05)  # input: the computation of a step
pathlib.Path(f"seen{rank}").write_text(f"{name} {model.module.weight.sum().item()}")
job.close(well=True)
