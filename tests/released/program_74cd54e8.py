"""Trains on two ranks. ``stored-74cd54e8`` has what commit 74cd54e8 wrote in ``train(folder, 1)``,
and its ``resumed.json`` what that commit returned from a further ``train(folder, 2)``."""

import pathlib

import torch
import torch.distributed as dist

import papilio

SAMPLES = 12


def new_model():
    model = torch.nn.Linear(SAMPLES, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model, torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5, maximize=True)


def loss(model, batch):
    return model(torch.eye(SAMPLES)[batch]).sum()


def train(folder, epochs):
    folder, rounds = pathlib.Path(folder), []
    net, optimizer = new_model()
    model = torch.nn.parallel.DistributedDataParallel(net)
    stored = {"checkpoint": folder / "attach", "keep": 1, "ledger": folder / "ledger.jsonl"}
    job = papilio.attach(model, optimizer, **stored)
    for _ in job.epochs(epochs):
        for batch in job.batches(torch.utils.data.DataLoader(range(SAMPLES), batch_size=2)):
            optimizer.zero_grad()
            loss(model, batch).backward()
            optimizer.step()
    scores = job.scores()
    result = {"attach": net.weight.tolist(), "samples": [score.samples for score in scores]}
    job.close(well=True)

    net, optimizer = new_model()
    rule = {"every": 100, "codec": "raw", "outer_momentum": 0.5, "on_round": rounds.append}
    job = papilio.DiLoCo(net, optimizer, checkpoint=folder / "diloco", keep=1, **rule)
    while job.step < 3 * epochs:
        optimizer.zero_grad()
        loss(net, [job.step]).backward()
        optimizer.step()
    job.finish()
    if dist.get_rank() == 0 and epochs == 1:
        objects = [model, rounds[-1], scores[0], papilio.last_report(), papilio.options()]
        torch.save(objects, folder / "objects.pt")
    return result | {"diloco": net.weight.tolist(), "counted": job.samples}
