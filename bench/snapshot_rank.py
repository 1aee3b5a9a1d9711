"""One of the two ranks of snapshot_costs.py: snapshot_rank.py PARAMETERS TENSORS WAIT.

Only every second step takes a snapshot, so that both kinds of steps see the same machine. It
appends the duration of each step, and of the boundary before it, to costs.jsonl.
"""

import json
import sys
import time

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import papilio
from papilio._job.snapshots.pace import Pace

WARM_UP = 6  # steps, in which the memory is mapped
COMPARED = 24  # steps
SAVE_EVERY = 4
SAVES = 5
UNITS = 12


class Unit(torch.nn.Module):
    def __init__(self, parameters: int, tensors: int) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(
            torch.rand(parameters // tensors) for _ in range(tensors)
        )

    def forward(self, total: torch.Tensor) -> torch.Tensor:
        return sum((weights.mean() for weights in self.weights), total)


def main(parameters: int, tensors: int, wait: float) -> None:
    dist.init_process_group("papilio")
    mesh = dist.init_device_mesh("cpu", (2,))
    model = torch.nn.Sequential(
        *(Unit(parameters // UNITS, tensors // UNITS) for _ in range(UNITS))
    )
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    job = papilio.attach(model, optimizer, checkpoint="saved", save_every=SAVE_EVERY)
    first_save = WARM_UP + COMPARED
    job._job.position.saved_step = first_save
    # The job asks before an update whether a snapshot will follow it.
    has_time = property(lambda _: not WARM_UP <= job.step < first_save or job.step % 2 > 0)
    Pace.has_time = Pace.has_time_to_send = has_time  # type: ignore[assignment]
    updated = time.monotonic()
    for step in job.steps(first_save + SAVE_EVERY * SAVES + 1):
        boundary = time.monotonic() - updated
        optimizer.zero_grad()
        time.sleep(wait)
        model(torch.zeros(())).backward()
        optimizer.step()
        seconds, updated = time.monotonic() - updated, time.monotonic()
        if step >= first_save:
            kind = "save" if step % SAVE_EVERY == 0 and step > first_save + SAVE_EVERY else ""
        else:
            kind = "" if step <= WARM_UP else "without" if step % 2 else "with"
        with open("costs.jsonl", "a") as file:
            record = {"kind": kind, "step": step, "seconds": seconds, "boundary": boundary}
            file.write(json.dumps(record) + "\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]))
