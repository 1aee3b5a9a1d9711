"""A generated program as a rank runs it: a user's script, plus a log and one injected fault."""

import atexit
import contextlib
import json
import os
import pathlib
import random
import signal
import sys
import traceback

import torch
import torch.distributed as dist
import torch.distributed.checkpoint
from cluster import wait_until
from replica_models import (
    WIDTH,
    Block,
    batch_of,
    loss_of,
    network,
    optimizers_of,
    scheduler_of,
    whole,
)
from replica_plans import BATCH, EPOCHS, SAVE_EVERY, STEPS
from torch.distributed import pipelining
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import papilio
from papilio._job.checkpoints.draft import Draft

INJECTED = "an injected error"


class Harness:
    """What a user's script would not have."""

    def __init__(self, plan, folder, job_index):
        self.plan = plan
        self.folder = pathlib.Path(folder)
        self.job_index = job_index
        self.job = None
        self.pass_index = 0
        self.is_restarted = os.environ.get("PAPILIO_REJOIN") == "1"
        self.is_armed = job_index == 0 and dist.get_rank() == plan.victim and not self.is_restarted
        write_part = Draft._write_part

        def write_or_fail(*arguments):
            self.on_phase("save")
            return write_part(*arguments)

        Draft._write_part = write_or_fail

    def log(self, kind, **more):
        entry = {"kind": kind, "rank": dist.get_rank(), "restarted": self.is_restarted, **more}
        with open(self.folder / f"log-{self.job_index}", "a") as file:
            file.write(json.dumps(entry) + "\n")

    def on_phase(self, phase):
        plan = self.plan
        if not (self.is_armed and phase == plan.phase and self.job.step == plan.fault_step):
            return
        if phase in ("before", "forward", "backward") and self.pass_index != plan.fault_pass:
            return
        self.is_armed = False
        self.log("fault")
        if plan.fault == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        raise OSError(INJECTED)

    def outlast_restart(self):
        """Holds a short job until the lost replica has asked to join.

        Call it before the update, when no member can admit that replica and clear its request.
        """
        membership = self.job._job.membership
        if self.plan.returns and self.job.joined and membership.watch.admits:
            absent = set(range(dist.get_world_size())) - set(membership.members)

            def is_proposed():
                generation, parties = membership.watch._told or (None, [])
                return generation == membership.group.generation and absent <= set().union(*parties)

            deadline = self.plan.deadline  # a restarted rank compiles again before it asks
            wait_until(lambda: not absent or is_proposed(), deadline, "the request to join")


class Script:
    def __init__(self, plan, replicas, harness):
        self.plan = plan
        self.harness = harness
        sizes = plan.mesh(replicas)
        inner = {name: plan.inner_backend for name in sizes if name != "replicate"}
        self.mesh = init_device_mesh(
            plan.device,
            tuple(sizes.values()),
            mesh_dim_names=tuple(sizes),
            backend_override={} if plan.inner_backend == "papilio" else inner,
        )
        self.place = dict(zip(sizes, self.mesh.get_coordinate(), strict=True))
        self.counterparts = self.mesh.get_group("replicate")
        self.stage_index = self.place.get("pp", 0)
        self.stage = network(plan, harness.on_phase)[self.stage_index].to(plan.device)
        self.model = self.parallelized()
        self.schedule = self.pipeline_schedule() if plan.is_pipeline else None
        self.optimizers = self.created_optimizers()
        self.scheduler = scheduler_of(plan, self.optimizers[0])
        self.job = harness.job = papilio.attach(
            self.model,
            self.optimizers,
            self.scheduler,
            replicas=self.mesh["replicate"] if plan.declares else None,
            local=self.optimizers[:1] if plan.optimizer == "muon_across" else [],
            checkpoint=harness.folder / "checkpoints" if plan.saves else None,
            save_every=SAVE_EVERY if plan.saves else None,
            keep=100,
        )
        if not plan.optimizer.startswith("muon"):  # this hook runs after the job's
            inside_step = torch.compiler.disable(lambda *_: harness.on_phase("step"))
            self.optimizers[0].register_step_pre_hook(inside_step)
        self.updates = [optimizer.step for optimizer in self.optimizers]
        if plan.compiles == "step":
            # torch cannot trace distribute_tensor() with dynamic shapes.
            self.updates[0] = torch.compile(self.updates[0], backend=plan.compiler, dynamic=False)

    def parallelized(self):
        plan, mesh, stage = self.plan, self.mesh, self.stage
        blocks = [module for module in stage if isinstance(module, Block)]
        for block in blocks if "tp" in self.place else ():
            styles = {"up": ColwiseParallel(), "down": RowwiseParallel()}
            parallelize_module(block, mesh["tp"], styles)
        if "ep" in self.place:
            experts = stage[2]
            experts.group = mesh.get_group("ep")
            experts.weight = torch.nn.Parameter(experts.weight[self.place["ep"]].detach().clone())
        for block in blocks if plan.compiles == "model" and plan.layout != "ddp" else ():
            block.compile(backend=plan.compiler)
        if "shard" in self.place:
            for module in (*blocks, stage):
                fully_shard(module, mesh=mesh["replicate", "shard"])
        if "shard" in self.place or "tp" in self.place:
            return stage
        model = DistributedDataParallel(stage, process_group=self.counterparts)
        if plan.compiles == "model" and plan.layout == "ddp":
            return torch.compile(model, backend=plan.compiler)
        return model

    def pipeline_schedule(self):
        device = next(self.stage.parameters()).device
        hidden = torch.zeros(1, WIDTH, dtype=torch.float64, device=device, requires_grad=True)
        examples = (hidden if self.stage_index else hidden.detach(), hidden)
        stage = pipelining.PipelineStage(
            self.model, self.stage_index, 2, device, *examples, group=self.mesh.get_group("pp")
        )
        kind = getattr(pipelining, f"Schedule{self.plan.schedule}")
        return kind(stage, BATCH, loss_fn=loss_of, scale_grads=False)

    def created_optimizers(self):
        kind, parameters = self.plan.optimizer, list(self.model.parameters())
        if kind == "zero":
            return [ZeroRedundancyOptimizer(parameters, torch.optim.AdamW, self.counterparts)]
        group = self.counterparts
        if kind == "muon_within":
            group = self.mesh.get_group("tp" if "tp" in self.place else "shard")
        return optimizers_of(kind, parameters, group=group, on_phase=self.harness.on_phase)

    def forward_and_backward(self, ids, averages):
        inputs, targets = batch_of(ids, self.plan.device)
        if self.schedule:
            self.schedule.step(target=targets) if self.stage_index else self.schedule.step(inputs)
            return
        if isinstance(self.model, FSDPModule):
            self.model.set_requires_gradient_sync(averages)
        skips = not averages and hasattr(self.model, "no_sync")
        with self.model.no_sync() if skips else contextlib.nullcontext():
            loss_of(self.model(inputs), targets).backward()

    @torch.no_grad()
    def average_by_hand(self):
        for name, parameter in self.stage.named_parameters():
            if self.plan.layout == "tp":
                dist.all_reduce(parameter.grad.to_local(), dist.ReduceOp.AVG, self.counterparts)
            elif self.plan.layout == "experts":
                if name != "2.weight":  # an expert has had the tokens of both ranks
                    dist.all_reduce(parameter.grad, group=self.mesh.get_group("ep"))
                parameter.grad /= self.mesh["ep"].size()

    @property
    def reader(self):
        """Equal on the ranks that need the same batch."""
        return [self.place.get(name, 0) for name in ("replicate", "shard", "ep")]

    def train(self, ids, pass_index):
        job, harness = self.job, self.harness
        harness.pass_index = pass_index
        if job.joined:
            place = {"step": job.step, "pass": pass_index, "reader": self.reader}
            place["replicas"] = self.mesh["replicate"].size()
            harness.log("batch", **place, epoch=job.epoch, ids=ids if job.counts else [])
        harness.outlast_restart()
        harness.on_phase("before")
        is_last = pass_index + 1 == self.plan.accumulate
        self.forward_and_backward(ids, is_last or self.plan.averages_each_pass)
        if not is_last:
            return
        self.average_by_hand()
        harness.on_phase("between")
        for update in self.updates:
            update()
        self.model.zero_grad()
        self.scheduler.step()

    def run(self):
        job, plan = self.job, self.plan
        if job.joined:
            self.harness.log("start", step=job.step)
        if plan.loop == "steps":
            for step in job.steps(STEPS):
                for index in range(plan.accumulate):
                    generator = random.Random(f"{step} {index} {self.reader}")
                    self.train(generator.sample(range(plan.samples), BATCH), index)
        else:
            loader = torch.utils.data.DataLoader(range(plan.samples), BATCH, shuffle=True)
            shared = tuple(name for name in ("pp", "tp") if name in self.place)
            same = self.mesh[shared] if shared else [] if plan.declares else None
            for _ in job.epochs(EPOCHS):
                for index, ids in enumerate(job.batches(loader, plan.accumulate, same=same)):
                    self.train(ids.tolist(), index % plan.accumulate)
        weights = {name: whole(value).tolist() for name, value in self.stage.named_parameters()}
        self.harness.log("end", step=job.step, place=self.place, weights=weights)


def main(plan, folder, job_index, replicas):
    """Ends the process as the end of a script, or an uncaught exception, would."""
    harness = Harness(plan, folder, job_index)
    try:
        Script(plan, replicas, harness).run()
    except Exception as error:
        harness.log("error", type=type(error).__name__, text=str(error), cause=str(error.__cause__))
        traceback.print_exc()
        sys.last_value = error
        raise SystemExit(1) from None
    atexit._run_exitfuncs()
    os._exit(0)  # unloading torch would take longer than the training
