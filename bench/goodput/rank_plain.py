"""An ordinary DDP script with checkpoints, which both torchrun and `papilio run` start."""

import argparse
import datetime

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from bench.goodput import checkpoints, plan, workload


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--timeout", type=float, help="of the collectives, after the start")
    timeout = parser.parse_args().timeout
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    model = workload.Model(rank)
    optimizer = model.recorded_optimizer()
    step = 0
    if state := checkpoints.load_newest():
        step = state["step"]
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    replica = DistributedDataParallel(model, gradient_as_bucket_view=True)
    if timeout:
        dist.set_timeout(datetime.timedelta(seconds=timeout))
    while not model.day_is_over:
        optimizer.zero_grad()
        replica(step * plan.RANKS + rank).backward()
        if workload.has_finite_gradients(model):
            optimizer.step()
        step += 1
        if rank == 0 and step % plan.SAVE_FOR_EVERY_FAULT == 0:
            state = {"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}
            checkpoints.save(step, state)
    model.hand_in()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
