"""A member that reads the variables of its loop afterwards. All but the founder arrive late."""

import json
import pathlib
import sys
import time

import torch
import torch.distributed as dist

import papilio

loop, folder = sys.argv[1], pathlib.Path(sys.argv[2])


def wait_for(name):
    while not (folder / name).exists():
        time.sleep(0.02)  # poll: the test's time limit ends it


def on_round(_):
    if job.samples == 24:
        (folder / "over").touch()


dist.init_process_group("papilio")
torch.manual_seed(dist.get_rank())
model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
optimizer = torch.optim.AdamW(model.parameters(), 0.1)
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=6)
ema = torch.optim.swa_utils.AveragedModel(model)
options = {"checkpoint": folder / str(dist.get_rank()), "samples": 4, "on_round": on_round}
job = papilio.DiLoCo(model, optimizer, scheduler, ema, **options)
if dist.get_rank():
    (folder / "arrived").touch()
    wait_for("over")
loader = torch.utils.data.DataLoader(torch.arange(24.0).view(12, 2).sin(), 4)
counted = []


def is_awaited():
    """The founder waits at the end only for a validator whose heartbeat it has seen."""
    has_arrived = (folder / "arrived").exists()
    return has_arrived and (sys.argv[3] == "miner" or job._job.membership.latecomers())


def train(batch):
    while dist.get_rank() == 0 and not counted and not is_awaited():
        time.sleep(0.02)  # poll: the test's time limit ends it
    (loss := (model(batch) - batch).square().mean()).backward()
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    ema.update_parameters(model)
    counted.append(job.counts)
    job.save()
    return loss.item()


if loop == "steps":
    for step in job.steps(6):
        loss = train(loader.dataset[step : step + 4])
    last = step
else:
    for epoch in job.epochs(2):
        for batch in job.batches(loader):
            loss = train(batch)
        last = (epoch, len(batch), loss > 0)
state = [value.tolist() for module in (model, ema) for value in module.state_dict().values()]
state += [job.step, job.samples, scheduler.last_epoch]
report = {"kind": "end", "loss": loss, "last": last, "counted": counted, "state": state}
print("REPORT", json.dumps(report | {"has_moments": bool(optimizer.state)}), flush=True)
dist.destroy_process_group()
