"""A family of trainings with bad data, corruption, skips and edits, each while ranks are absent.

A program runs twice. The first run loses a replica and meets a hazard, and the second one resumes
with an edited script. hazard_runs.py starts and judges them.
"""

import contextlib
import dataclasses
import json
import math
import os
import pathlib
import random
import signal
from unittest import mock

import torch
import torch._dynamo  # these are slow to import, so the zygote does it
import torch.distributed as dist
import torch.distributed.checkpoint
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import parallel
from torch.utils.data import DataLoader

import papilio

SAMPLES, BATCH, WIDTH, SAVE_EVERY = 600, 2, 8, 4
FIRST_END, MORE_STEPS = 16, 5
INPUTS = torch.randn(SAMPLES, WIDTH, generator=torch.Generator().manual_seed(1)).double()
EDITS = ("none", "order", "dtype", "unfreeze", "new_group", "freeze", "regroup")

# Each disables one invariant.
MUTANTS = {
    "a spoiled step is skipped": ("_job.checks.step_rules.StepRules.rows", lambda *_: {}),
    "a ruined state is not saved": ("_state.replica.Replica.damage", lambda _: None),
    "a ruined rank is no donor": ("_job.checks.judge.prevailing", lambda votes, _: 0),
    "absent ranks are saved": ("_job.checkpoints.own_states.OwnStates.collect", lambda _, own: own),
    "a state belongs to its layout": ("_state.averaging.role_of", lambda _: ""),
    "shared batches are compared": ("_elastic.batch_check.BatchCheck.examine", lambda *_: []),
    "a resume matches by name": (
        "_job.checkpoints.matching.parts_to_resume",
        lambda replica, _: replica.parts(runtime=False),
    ),
    "a substitute discards its step": (
        "_job.checks.substitutes.Substitutes.take_entered_loss",
        lambda _: False,
    ),
    "a skipped step counts": ("_job.skips.Skips._skip_step", lambda *_, **__: None),
}


@dataclasses.dataclass
class Program:
    layout: str = "ddp"
    replicas: int = 2
    next_layout: str = "ddp"
    loop: str = "batches"  # or "reader", which passes each rank's position in `local`
    dies_at: int = 3  # the last replica
    bad_steps: list[int] = dataclasses.field(default_factory=list)
    skip: str = "none"
    skipped: list[int] = dataclasses.field(default_factory=list)
    hazard: str = "none"
    hazard_at: int = 13
    edit: str = "none"
    mutant: str = ""

    @classmethod
    def draw(cls, seed):
        generator = random.Random(seed)
        pick = generator.choice
        layout = pick(["ddp", "ddp", "ddp", "hsdp", "tp"])
        replicas = pick([2, 3, 3]) if layout == "ddp" else 2
        loop = pick(["batches", "batches", "reader"])
        hazards = ["none", "none", "nan_weight", *["flip"] * 2 * (replicas > 2)]
        hazards += ["misread"] * 2 * (layout == "tp" and loop == "batches")
        hazards += ["broadcast"] * (replicas > 2)  # of two roots, the backend suspects shards
        hazard = pick(hazards)
        first_skipped = pick(range(6, 10))
        skip = pick(["none", "continue", "dropped", "own"]) if loop == "batches" else "none"
        return cls(
            layout=layout,
            replicas=replicas,
            next_layout=pick([*[layout] * 4, "ddp", "hsdp", "tp"]),
            loop=loop,
            dies_at=5 if hazard == "broadcast" else pick(range(3, 6)),
            bad_steps=sorted(generator.sample(range(7, 12), pick([0, 1, 2]))),
            skip=skip,
            skipped=[] if skip == "none" else [first_skipped, first_skipped + 1],
            hazard=hazard,
            hazard_at=pick([13, 14, 15]),
            edit=pick(EDITS),
        )

    def layout_of(self, run):
        return self.next_layout if run else self.layout

    def size_of(self, run):
        if self.layout_of(run) != "ddp":
            return 4
        return self.replicas if self.layout == "ddp" else 4

    def width_of(self, run):
        return 1 if self.layout_of(run) == "ddp" else 2

    @property
    def has_one_survivor(self):
        return self.replicas == 2


class Net(nn.Module):
    def __init__(self, names):
        super().__init__()
        for name in names:
            torch.manual_seed(len(name))
            self.add_module(name, nn.Linear(WIDTH, WIDTH))

    def forward(self, inputs):
        hidden = self.gate(inputs).sigmoid() * self.value(inputs)
        return self.output(hidden + self.project(self.up(hidden).tanh()))


def new_net(edit, run):
    names = ["gate", "value", "up", "project", "output"]
    if run and edit == "order":
        names[:2] = ["value", "gate"]
    net = Net(names).to(torch.float32 if run and edit == "dtype" else torch.float64)
    is_frozen = edit == "freeze" if run else edit in ("unfreeze", "new_group")
    net.gate.requires_grad_(not is_frozen)
    return net


def new_optimizer(net, edit, run):
    """Its large epsilon makes the update depend on the scale of the gradient."""
    gate = list(net.gate.parameters())
    rest = [p for name, p in net.named_parameters() if not name.startswith("gate")]
    groups = [list(net.parameters())]
    if edit == "new_group" or (edit == "regroup" and run):
        groups = [rest, gate] if run else [rest]
    return torch.optim.Adam([{"params": group} for group in groups], 0.01, eps=0.1, foreach=False)


def loss_of(model, ids, offset=0.0):
    inputs = INPUTS[ids].to(next(model.parameters()).dtype)
    return (model(inputs + offset) - inputs.sin()).square().mean()


class Reader:
    def __init__(self):
        self.position = 0

    def take(self, stream):
        self.position += 1
        return random.Random(f"{stream} {self.position}").sample(range(SAMPLES), BATCH)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def _parallelized(net, layout):
    """Returns the model, and the arguments of attach() and of job.batches()."""
    if layout == "ddp":
        return nn.parallel.DistributedDataParallel(net), {}, {}
    inner = {"inner": "gloo"}
    mesh = init_device_mesh(
        "cpu", (2, 2), mesh_dim_names=("outer", "inner"), backend_override=inner
    )
    if layout == "hsdp":
        return fully_shard(net, mesh=mesh), {}, {}
    plan = {"up": parallel.ColwiseParallel(), "project": parallel.RowwiseParallel()}
    parallel.parallelize_module(net, mesh["inner"], plan)
    return net, {"replicas": mesh["outer"]}, {"same": mesh["inner"]}


def _average_gradients(net, group):
    """FSDP around tensor parallelism would need a third dimension, whose setup takes seconds."""
    gradients = [_local(p.grad) for p in net.parameters() if p.grad is not None]
    flat = torch.cat([gradient.flatten() for gradient in gradients])
    dist.all_reduce(flat, dist.ReduceOp.AVG, group)
    for gradient, values in zip(gradients, flat.split([g.numel() for g in gradients]), strict=True):
        gradient.copy_(values.view_as(gradient))


def _local(tensor):
    return getattr(tensor, "_local_tensor", tensor).detach()


class Training:
    def __init__(self, program, run, folder):
        self.program = program
        self.run = run
        self.folder = pathlib.Path(folder)
        self.rank = dist.get_rank()
        self.net = new_net(program.edit, run)
        self.model, options, self.same = _parallelized(self.net, program.layout_of(run))
        self.outer_mesh = options.get("replicas")
        self.optimizer = new_optimizer(self.net, program.edit, run)
        self.stream = self.rank // 2 if program.layout_of(run) == "tp" else self.rank
        self.reader = Reader()
        torch.manual_seed(100 + self.stream)
        options["local"] = [self.reader] if program.loop == "reader" else []
        saved = self.folder / "checkpoints"
        self.job = papilio.attach(
            self.model, self.optimizer, checkpoint=saved, save_every=SAVE_EVERY, **options
        )
        self.log("start", position=self.reader.position)

    def log(self, kind, **more):
        entry = {"kind": kind, "run": self.run, "rank": self.rank, "step": self.job.step} | more
        with open(self.folder / "log", "a") as file:
            file.write(json.dumps(entry) + "\n")

    def meets(self, hazard):
        is_due = self.job.step == self.program.hazard_at and not self.run
        return is_due and self.program.hazard == hazard

    def collate(self, ids):
        is_misread = self.meets("misread") and self.rank == 1
        return torch.tensor(ids) // (2 if is_misread else 1)

    def offset(self):
        """It is 0.5 while the last rank broadcasts it."""
        if self.program.hazard != "broadcast" or self.run:
            return 0.0
        root = dist.get_world_size() - 1
        offset = torch.full([WIDTH], 0.5 * (self.rank == root), dtype=torch.float64)
        dist.broadcast(offset, root)
        return offset

    def train(self, ids):
        program = self.program
        step = self.job.step
        is_first = not self.run
        is_victim = self.rank >= dist.get_world_size() - program.width_of(self.run)
        if is_first and is_victim and step == program.dies_at:
            os.kill(os.getpid(), signal.SIGKILL)
        self.log("batch", ids=ids, stream=self.stream)
        skip = program.skip if is_first and step in program.skipped else "none"
        if skip == "own" and self.stream == 0:
            self.job.skip()
        if skip == "continue":
            return
        factor = math.nan if is_first and step in program.bad_steps and self.stream == 0 else 1.0
        (loss_of(self.model, ids, self.offset()) * factor).backward()
        if self.outer_mesh is not None:
            _average_gradients(self.net, self.outer_mesh.get_group())
        if skip != "dropped":
            before = _local(self.net.value.weight).clone()
            self.optimizer.step()
            is_applied = not torch.equal(before, _local(self.net.value.weight))
            self.log("update", of=step, applied=is_applied)
            self.corrupt(step + 1)
        self.optimizer.zero_grad()

    def corrupt(self, next_step):
        if self.run or self.rank or next_step != self.program.hazard_at:
            return
        weight = _local(self.net.output.weight)
        if self.program.hazard == "nan_weight":
            weight[0, 0] = math.nan
        elif self.program.hazard == "flip":
            weight.view(torch.int64)[0, 0] ^= 1 << 62

    def loop(self):
        job = self.job
        ends_badly = self.program.hazard == "nan_weight" and self.program.has_one_survivor
        end = job.step + MORE_STEPS if self.run else 60 if ends_badly else FIRST_END + 1
        if self.program.loop == "reader":
            # The end of a whole loop would wait for the dead ranks to return.
            for _ in job.steps(end + 1):
                self.train(self.reader.take(self.stream))
                if job.step >= end:
                    job.save()
                    break
            return
        loader = DataLoader(range(SAMPLES), BATCH, shuffle=True, collate_fn=self.collate)
        for ids in job.batches(loader, **self.same):
            self.train(ids.tolist())
            if job.step >= end:
                job.save()
                break

    def result(self):
        named = self.net.named_parameters()
        whole = {name: p.full_tensor() if hasattr(p, "full_tensor") else p for name, p in named}
        return {
            "weights": {name: tensor.flatten().tolist() for name, tensor in whole.items()},
            "draw": int(torch.randint(1 << 40, ())),
            "stream": self.stream,
        }


def main(fields, run, folder):
    program = Program(**fields)
    with contextlib.ExitStack() as stack:
        if program.mutant:
            target, replacement = MUTANTS[program.mutant]
            stack.enter_context(mock.patch(f"papilio.{target}", replacement))
        try:
            training = Training(program, run, folder)
            training.loop()
            return training.result()
        except papilio.PapilioError as error:
            is_victim = not run and dist.get_rank() >= program.size_of(0) - program.width_of(0)
            if is_victim and "drops out with its replica" in str(error):
                raise SystemExit(1) from error  # the other rank of its replica died first
            return {"error": f"{type(error).__name__}: {error}"}
