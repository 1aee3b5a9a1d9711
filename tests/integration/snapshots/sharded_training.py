"""Trains one model that is divided among all ranks, as the file ``plan.json`` says.

The plan's faults fire in their order, and each one leaves a file ``fired-N``. Each rank appends its
steps to ``steps-RANK``, and writes a digest of its final state to ``result-RANK``.
"""

import hashlib
import json
import os
import pathlib
import signal
import threading
import types

import torch
import torch.distributed as dist
from timing import pause
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import papilio
from papilio import _proc
from papilio._backend.group.group import Group
from papilio._job.checkpoints import draft, tensor_files
from papilio._job.snapshots import area, capture, neighbours, pace, recovery, snapshots

DEFAULTS = {
    "layout": {"shard": 2},
    "device": "cpu",
    "faults": [],
    "habit": "",
    "options": {"checkpoint": "saved"},
    "memory": None,
    "wait": 0.0,
}
PLAN = types.SimpleNamespace(**DEFAULTS | json.loads(pathlib.Path("plan.json").read_text()))
RANK = int(os.environ["RANK"])
WIDTH, BATCH, EPOCHS, STEPS_PER_EPOCH = 24, 4, 3, 14
state = types.SimpleNamespace(job=None)


def reach(moment):
    unfired = (n for n in range(len(PLAN.faults)) if not os.path.exists(f"fired-{n}"))
    if (number := next(unfired, None)) is None:
        return
    fault = PLAN.faults[number]
    step = state.job.step if state.job else -1
    if (fault["moment"], fault["rank"]) != (moment, RANK) or step < fault.get("step", -1):
        return
    pathlib.Path(f"fired-{number}").write_text(str(step))
    for rank, area_number in fault.get("corrupts", ()):
        corrupt(rank, area_number)
    if fault["victim"] == "error":
        raise ArithmeticError("a fault of the plan")
    if fault["victim"] == "hang":
        threading.Event().wait()
    victims = [os.getppid()] if fault["victim"] == "host" else []
    if fault["victim"] == "all":
        victims = [int(path.read_text().split()[0]) for path in pathlib.Path().glob("process-*")]
    for pid in [*(one for one in victims if one != os.getpid()), os.getpid()]:
        os.kill(pid, signal.SIGKILL)


def corrupt(rank, age):
    """Flips a bit in a snapshot of that rank, of which the newest has the age 0."""
    paths = pathlib.Path(f"process-{rank}").read_text().split()[5:9]
    path = sorted(paths, key=lambda one: -area.Area(one).number)[age]
    with open(path, "r+b") as file:
        byte = os.pread(file.fileno(), 1, area.DATA + 1)[0]
        os.pwrite(file.fileno(), bytes([byte ^ 1]), area.DATA + 1)


def announce(owner, name, moment, calls=1):
    """Reaches the moment before every so many calls of that function."""
    original, count = getattr(owner, name), [0]

    def announced(*arguments, **named):
        count[0] += 1
        if count[0] % calls == 0:
            reach(moment)
        return original(*arguments, **named)

    setattr(owner, name, announced)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(WIDTH, 2 * WIDTH), nn.Linear(2 * WIDTH, WIDTH)
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        reach("forward")
        self.calls += self.training
        y = self.down(self.up(x).tanh())
        if y.requires_grad:
            y.register_hook(lambda _: reach("backward"))
        noise = torch.rand(y.shape).to(y.device)
        return x + y * noise / (1 + self.calls / 100)


class AdamW(torch.optim.AdamW):
    def _init_group(self, group, *arguments):
        if group is self.param_groups[1]:
            reach("update")
        return super()._init_group(group, *arguments)


def divided_model(mesh):
    model = nn.Sequential(Block(), Block()).to(PLAN.device)
    for block in model if "tp" in PLAN.layout else ():
        parallelize_module(block, mesh["tp"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
    for module in (*model, model) if "shard" in PLAN.layout else ():
        fully_shard(module, mesh=mesh["shard"])
    return model


def passes_of(model, mesh):
    if "pp" not in PLAN.layout:
        return lambda x: nn.functional.mse_loss(model(x), x.flip(1)).backward()
    index, device = mesh["pp"].get_local_rank(), torch.device(PLAN.device)
    example = torch.zeros(BATCH // 2, WIDTH, device=device)
    shapes = example.clone().requires_grad_(index > 0), example.clone().requires_grad_()
    stage = PipelineStage(model, index, 2, device, *shapes, group=mesh.get_group("pp"))
    schedule = ScheduleGPipe(stage, 2, loss_fn=nn.functional.mse_loss)
    return lambda x: schedule.step(target=x.flip(1)) if index else schedule.step(x)


def digest_of(model, optimizer, job):
    states = [optimizer.state[parameter] for parameter in model.parameters()]
    moments = (values[key] for values in states for key in sorted(values))
    found = hashlib.sha256(repr((dict(job.values), optimizer.param_groups[0]["lr"])).encode())
    for tensor in (*model.state_dict().values(), *moments, torch.get_rng_state()):
        local = tensor.to_local() if isinstance(tensor, DTensor) else tensor
        found.update(local.cpu().numpy().tobytes())
    return found.hexdigest()


@torch.no_grad()
def indulge(model, optimizer):
    """Changes what a snapshot copies in the background."""
    for parameter in model.parameters():
        if PLAN.habit == "decay":
            parameter.data.mul_(0.99)
        elif PLAN.habit == "moments" and optimizer.state:
            optimizer.state[parameter]["exp_avg"].mul_(0.5)


def delay_copies():
    """The thread of a snapshot begins only when the update waits for it."""
    awaited = threading.Event()
    complete, wait = capture.Capture._complete, snapshots.Snapshots.wait

    def release(self):
        awaited.set()
        wait(self)
        awaited.clear()

    capture.Capture._complete = lambda self: awaited.wait() and complete(self)
    snapshots.Snapshots.wait = release
    snapshots._LAST_WAIT = 0


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return (sample + torch.rand(WIDTH) for sample in self.samples)


def main():
    announce(capture, "_call_all", "copy", calls=2)
    announce(area.Area, "complete", "label")
    announce(snapshots.Snapshots, "row", "gather")
    announce(Group, "send_state", "send", calls=3)
    announce(recovery, "_damage", "verify")
    announce(tensor_files._Reader, "read", "load", calls=5)
    announce(neighbours, "receive", "fetch")
    announce(draft.Draft, "write", "save")
    if PLAN.habit in ("decay", "moments"):
        delay_copies()
    pace.Pace.has_time = pace.Pace.has_time_to_send = True  # also on a busy machine
    if PLAN.memory is not None:
        _proc.unused_memory = lambda: PLAN.memory
    memory = os.environ.get("PAPILIO_SNAPSHOT_MEMORY", "")
    pathlib.Path(f"process-{RANK}").write_text(f"{os.getpid()} {memory}")

    if PLAN.device == "cuda":
        torch.cuda.set_device(RANK)
    dist.init_process_group("papilio")
    names = tuple(PLAN.layout)
    mesh = dist.init_device_mesh(PLAN.device, tuple(PLAN.layout.values()), mesh_dim_names=names)
    torch.manual_seed(0)
    model = divided_model(mesh)
    passes = passes_of(model, mesh)
    optimizer = AdamW([{"params": block.parameters()} for block in model], 0.01)
    readers = PLAN.layout.get("shard", 1)
    samples = torch.randn(STEPS_PER_EPOCH * BATCH * readers, WIDTH)
    data = Stream(samples) if PLAN.habit == "stream" else samples
    loader = torch.utils.data.DataLoader(data, BATCH, shuffle=PLAN.habit != "stream")
    torch.manual_seed(mesh["shard"].get_local_rank() if "shard" in names else 0)
    job = state.job = papilio.attach(model, optimizer, **PLAN.options)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
    sharing = tuple(name for name in names if name != "shard")
    for _ in job.epochs(EPOCHS):
        for batch in job.batches(loader, same=mesh[sharing] if sharing else None):
            reach("top")
            indulge(model, optimizer)
            passes(batch.to(PLAN.device))
            pause(PLAN.wait, why="stands for the work of a GPU")
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            if RANK == 0:
                job.values["sum"] = job.values.get("sum", 0) + job.step
            with open(f"steps-{RANK}", "a") as file:
                print(job.step, file=file)
            reach("bottom")
        reach("evaluation")
    reach("end")
    pathlib.Path(f"result-{RANK}").write_text(digest_of(model, optimizer, job))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
