"""The training with papilio.attach(), which deals the data, saves and skips bad batches.

With --sharded, it uses FSDP2 instead of DDP.
"""

import sys

import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import papilio
from bench.goodput import checkpoints, plan, workload


def main() -> None:
    dist.init_process_group("papilio")
    model = workload.Model(dist.get_rank())
    if "--sharded" in sys.argv:
        replica = fully_shard(model, mesh=dist.init_device_mesh("cpu", (plan.RANKS,)))
    else:
        replica = DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = model.recorded_optimizer()
    job = papilio.attach(
        replica,
        optimizer,
        checkpoint=checkpoints.FOLDER,
        save_every=plan.SAVE_FOR_PREEMPTION,
        busy_timeout=model.settings.timeout,
    )
    for batch in job.batches(DataLoader(range(workload.BATCHES))):
        model.record("report", seconds=papilio.stats()["goodput"]["seconds"])
        optimizer.zero_grad()
        replica(int(batch)).backward()
        optimizer.step()
        if model.day_is_over:
            break
    model.hand_in()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
