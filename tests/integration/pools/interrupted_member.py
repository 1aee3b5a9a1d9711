"""A rank of a sharded founder. Unless it resumes, Ctrl-C arrives within its fourth step."""

import json
import os
import select
import signal
import sys

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import papilio

loop, folder = sys.argv[1:]
signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
dist.init_process_group("papilio")
signals, writer = os.pipe2(os.O_NONBLOCK)
signal.set_wakeup_fd(writer)
model = torch.nn.Linear(2, 2, bias=False)
torch.nn.init.zeros_(model.weight)
fully_shard(model, mesh=papilio.host_mesh())
optimizer = torch.optim.SGD(model.parameters(), 1.0, momentum=0.5)
job = papilio.DiLoCo(model, optimizer, every=100, codec="raw", checkpoint=folder)
resumes = job.step > 0
loader = torch.utils.data.DataLoader(torch.ones(12, 2), num_workers=1)
try:
    for _ in job.batches(loader) if loop == "batches" else range(job.samples // 2, 6):
        loss = -model(torch.ones(2)).sum()
        if job.step == 3 and not resumes and dist.get_rank() == 0:
            os.kill(os.getppid(), signal.SIGINT)  # the launcher passes it on to all ranks
            select.select([signals], [], [])  # the other rank needs this one for its step
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    job.finish()
    weight = job.outer_state_dict()["weight"].tolist()
    print("REPORT", json.dumps({"kind": "end", "resumes": resumes, "weight": weight}), flush=True)
finally:
    dist.destroy_process_group()
