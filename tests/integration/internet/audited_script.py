"""Rank 2 reports nonsense and then sends NaNs that it denies."""

import math
import os
import pathlib
import sys
import time

import torch.distributed as dist

import papilio
from papilio._job.checks.judge import Row

sys.path.append(str(pathlib.Path(__file__).parents[2] / "support"))
from audited import audit_every_step, audited, record, work

dist.init_process_group("papilio")
rank, (model, optimizer) = dist.get_rank(), audited()
audit_every_step()
job = papilio.attach(model, optimizer, audit=work, ledger=f"{os.environ['PAPILIO_HOME']}/ledger")
if rank == 2:
    inner, honest = job._training, job._training.check.row
    inner.check.row = lambda *_: Row(*[math.nan] * 4) if job.step == 2 else honest(1.0, None)
    inner.validation.draw = lambda: math.nan

for step in job.steps(10**6):
    optimizer.zero_grad()
    (work(model, rank, step) * (math.nan if rank == 2 and step > 8 else 1)).backward()
    optimizer.step()
    assert rank == 2 or all(parameter.isfinite().all() for parameter in model.parameters())
    if job.convicted:
        print(record(job)["convicted"], flush=True)
        time.sleep(0.02)  # input: stands for the computation
