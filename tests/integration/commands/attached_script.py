"""``attached_script.py ddp|hsdp|diloco`` trains until the file ``end`` names a step.

Every gradient is 1, so the weights count the updates. The file ``fault-RANK`` injects a fault.
"""

import ctypes
import os
import pathlib
import signal
import sys
import time

import torch
import torch.distributed as dist

import papilio


def inject_fault(rank):
    order = pathlib.Path(f"fault-{rank}")
    if order.exists() and (fault := order.read_text()):
        order.unlink()
        while fault == "keep-gil":
            ctypes.PyDLL(None).pause()
        os.kill(os.getpid(), signal.Signals[fault])


def main(kind):
    dist.init_process_group("papilio")
    rank = dist.get_rank()
    model = layer = torch.nn.Linear(8, 4, bias=False)
    torch.nn.init.zeros_(layer.weight)
    if kind == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(layer)
    elif kind == "hsdp":
        from torch.distributed.fsdp import fully_shard

        shape = (dist.get_world_size() // 2, 2)
        names = ("replicate", "shard")
        fully_shard(layer, mesh=dist.init_device_mesh("cpu", shape, mesh_dim_names=names))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, maximize=True)
    if kind == "diloco":
        job = papilio.DiLoCo(model, optimizer, every=4)
    else:
        limit = float(os.environ.get("BUSY_TIMEOUT", "600"))
        job = papilio.attach(model, optimizer, busy_timeout=limit)
    end = pathlib.Path("end")
    for step in job.steps(10**9):
        model(torch.ones(1, 8)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if job.joined:
            with open("log", "a") as log:
                log.write(f"{rank} {os.getppid()} {os.getpid()} {step}\n")
            inject_fault(rank)
            if end.exists() and step >= int(end.read_text()):
                break
        time.sleep(0.1)  # input: the duration of a step
    if kind == "diloco":
        job.finish()
    weight = layer.weight.to_local() if kind == "hsdp" else layer.weight
    pathlib.Path(f"result-{rank}").write_text(str(weight.mean().item()))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1])
