"""An FSDP2 script for torchrun, which saves with torch.distributed.checkpoint.async_save()."""

import argparse
import datetime
import shutil
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard

from bench.goodput import checkpoints, plan, workload


def state_of(model: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int) -> dict[str, Any]:
    named = model.named_parameters()
    momenta = {name: optimizer.state[one]["momentum_buffer"] for name, one in named}
    return {"step": step, "model": model.state_dict(), "momenta": momenta}


def resume(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> int:
    """Returns the step. A save writes its metadata last."""
    for parameter in model.parameters():
        optimizer.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
    state = state_of(model, optimizer, 0)
    if newest := max(checkpoints.FOLDER.glob("*/.metadata"), default=None):
        dcp.load(state, checkpoint_id=newest.parent)
    return state["step"]


def remove_old_checkpoints() -> None:
    for metadata in sorted(checkpoints.FOLDER.glob("*/.metadata"))[:-2]:
        shutil.rmtree(metadata.parent)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--every", type=int, help="steps between two saves")
    parser.add_argument("--timeout", type=float, help="of the collectives, after the start")
    options = parser.parse_args()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    saving_group = dist.new_group()
    model = workload.Model(rank)
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (plan.RANKS,)))
    optimizer = model.recorded_optimizer()
    step = resume(model, optimizer)
    for group in (None, saving_group):
        dist.set_timeout(datetime.timedelta(seconds=options.timeout), group)
    save: Any = None
    while not model.day_is_over:
        optimizer.zero_grad()
        model(step * plan.RANKS + rank).backward()
        if workload.has_finite_gradients(model):
            optimizer.step()
        step += 1
        if step % options.every == 0:
            if save:
                save.result()
            folder = checkpoints.FOLDER / f"{step:06}"
            state = state_of(model, optimizer, step)
            save = dcp.async_save(state, checkpoint_id=folder, process_group=saving_group)
            if rank == 0:
                save.add_done_callback(lambda _: remove_old_checkpoints())
    if save:
        save.result()
    model.hand_in()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
