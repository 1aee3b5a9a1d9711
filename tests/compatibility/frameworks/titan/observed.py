"""Runs examples/train_torchtitan.py, kills ranks, and records which batches have counted.

    observed.py VICTIMS STEP [the example's flags]

The victims, such as "0,1", die in the backward pass of that step.
"""

import json
import os
import pathlib
import signal
import sys

import torch
import torch.distributed as dist
from cluster import wait_until
from torch.distributed.fsdp import FSDPModule

from tests.compatibility.frameworks.titan import recipes

# isort: split
from examples import train_torchtitan as example

STEPS_ALONE = 2  # that the other replica applies before it waits for the restart
RANK = int(os.environ["RANK"])
VICTIMS = [int(rank) for rank in sys.argv.pop(1).split(",")]
FAULTY_STEP = int(sys.argv.pop(1))
KILLED = pathlib.Path(f"killed.{RANK}")


def die(gradient):
    KILLED.touch()
    os.kill(os.getpid(), signal.SIGKILL)


def die_in_backward(layer, inputs, output):
    output.register_hook(die)


class ObservedTrainer(example.PapilioTrainer):
    def updates(self):
        optimizer = next(iter(self.engine.optim.optimizers))
        return max((int(state["step"]) for state in optimizer.state.values()), default=0)

    def wait_for_restart(self):
        membership = self.job._job.membership
        absent = set(range(dist.get_world_size())) - set(membership.members)
        wait_until(lambda: absent <= membership.discovery.requests().keys(), 300, "the restart")

    def train_step(self, data_iterator):
        job = self.job
        step = job.step
        if not job.joined:
            return super().train_step(data_iterator)
        if step == 0:
            torch.save(recipes.copy_of(recipes.state_of(self)), f"first.{RANK}.pt")
        if RANK in VICTIMS and step == FAULTY_STEP and not KILLED.exists():
            layer = next(iter(self.engine.model_parts[0].layers.values()))
            layer.register_forward_hook(die_in_backward)
        if step > FAULTY_STEP + STEPS_ALONE:
            self.wait_for_restart()
        before = self.updates()
        super().train_step(data_iterator)
        record = {
            "step": step,
            "rank": RANK,
            "reader": self.engine.parallelism_context.get_mesh("dp").get_local_rank(),
            "applied": self.updates() > before,
            "received": job.states_received,
            "logged_step": self.logged[0],
            "norm": self.logged[3],
        }
        with open("steps.jsonl", "a") as file:
            file.write(json.dumps(record) + "\n")

    def train(self):
        for part in self.engine.model_parts:
            for unit in part.modules():
                if isinstance(unit, FSDPModule):
                    unit.set_force_sum_reduction_for_comms(True)  # Gloo lacks PREMUL_SUM
        log = self.metrics_processor.log

        def remember(*values, **options):
            self.logged = values
            log(*values, **options)

        self.metrics_processor.log = remember
        super().train()
        torch.save(recipes.copy_of(recipes.state_of(self)), f"last.{RANK}.pt")


example.INNER_BACKEND = "gloo"
example.PapilioTrainer = ObservedTrainer
example.main()
