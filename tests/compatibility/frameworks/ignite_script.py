"""Trains through Ignite's auto_model(). Each rank's gradient is the unit vector of its rank."""

import json
import pathlib
import sys

import ignite.distributed as idist
import torch
import torch.distributed as dist


def train(_):
    layer = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.zeros_(layer.weight)
    model = idist.auto_model(layer)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, maximize=True)
    for _ in range(4):
        optimizer.zero_grad()
        model(torch.eye(2)[idist.get_rank()]).sum().backward()
        optimizer.step()
    result = {"weights": layer.weight[0].tolist(), "backends": dist.get_backend_config()}
    pathlib.Path(f"{idist.get_rank()}.json").write_text(json.dumps(result))


if sys.argv[1] == "papilio":
    dist.init_process_group("papilio")
    train(None)
    dist.destroy_process_group()
else:
    with idist.Parallel(backend=sys.argv[1]) as parallel:
        parallel.run(train)
