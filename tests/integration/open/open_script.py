"""A small open job: ``open_script.py SAMPLES RATE``. It is slow while the file in HOLD exists."""

import json
import os
import sys
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

import papilio


def report(kind, **values):
    print("REPORT", json.dumps({"kind": kind, **values}))


samples = int(sys.argv[1])
dist.init_process_group("papilio")
torch.manual_seed(0)
model = torch.nn.Linear(64, 16)
optimizer = torch.optim.SGD(model.parameters(), lr=float(sys.argv[2]))
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.999)
inputs = torch.randn(samples, 64)
loader = DataLoader(TensorDataset(torch.arange(samples), inputs), batch_size=8, shuffle=True)
options = dict(every=10, audit=True, audit_every=2, ledger="job.ledger", save_every=20, keep=1)
job = papilio.DiLoCo(model, optimizer, scheduler, checkpoint="saved", **options)
report("start", step=job.step, samples=job.samples)
for _ in job.epochs(1):
    for ids, batch in job.batches(loader):
        if job.counts:
            rate = optimizer.param_groups[0]["lr"]
            report("batch", ids=ids.tolist(), rate=rate, scheduled=scheduler.last_epoch)
        torch.nn.functional.cross_entropy(model(batch), batch[:, :16].argmax(1)).backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        if job.counts and os.path.exists(os.environ["HOLD"]):
            time.sleep(0.05)  # input: stands for the computation
report("end", samples=job.samples, weights=model.weight.flatten().tolist())
dist.destroy_process_group()
