"""Trainings with several kinds of parallelism inside a replica, and their single-process replay."""

import collections
import json
import os
import pathlib

import pytest
import torch
import torch.distributed as dist
from cluster import wait_until
from grid_program import fire
from scripts import compute
from torch import nn
from torch.distributed._functional_collectives import all_reduce
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleLoopedBFS
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.experimental._context_parallel import _attention as ring
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import papilio
from papilio._job.replicas.averages import Averages
from papilio._membership.discovery.discovery import connect

WIDTH, BATCH, FAULTY_STEP = 6, 4, 2


class Block(nn.Module):
    def __init__(self, hidden):
        super().__init__()
        self.up = nn.Linear(WIDTH, hidden)
        self.down = nn.Linear(hidden, WIDTH)
        # A restarted rank lacks this value, as after a broadcast that it has run alone.
        gain = 0.0 if os.environ.get("PAPILIO_REJOIN") == "1" else 0.5
        self.register_buffer("gain", torch.tensor(gain), persistent=False)

    def forward(self, x):
        return x + self.gain * self.down(self.up(x).tanh())


class Experts(nn.Module):
    """Each token goes through both experts. With a mesh, each rank holds one of them."""

    mesh = None

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(2, WIDTH, WIDTH) / WIDTH)

    def forward(self, x):
        if self.mesh is None:
            return x + (x @ self.weight).tanh().sum(0)
        tokens = DTensor.from_local(x, self.mesh, [Shard(0)]).redistribute(None, [Replicate()])
        own = (tokens.to_local(grad_placements=[Partial()]) @ self.weight.to_local()).tanh().sum(0)
        total = DTensor.from_local(own, self.mesh, [Partial()])
        return x + total.redistribute(None, [Shard(0)]).to_local()


class RingAttention(torch.autograd.Function):
    """torch's context parallelism, which it connects only to the attention kernels of GPUs."""

    @staticmethod
    def forward(ctx, group, *inputs):
        kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
        ring._cp_options.enable_load_balance = False  # it needs causal attention
        ring._cp_options.convert_to_f32 = False
        outputs = ring._templated_ring_attention(group, 2, kernel, *inputs)
        ctx.group = group
        ctx.save_for_backward(*inputs, *outputs)
        return outputs[0]

    @staticmethod
    def backward(ctx, gradient):
        kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward
        arguments = (ctx.group, 2, kernel, gradient, "grad_out", *ctx.saved_tensors)
        return None, *ring._templated_ring_attention_backward(*arguments, False, dropout_p=0.0)


class Attention(nn.Module):
    """Treats the batch as one sequence. With a group, each rank has a part of that sequence."""

    group = None

    def __init__(self):
        super().__init__()
        self.project = nn.Linear(WIDTH, 3 * WIDTH)

    def forward(self, x):
        inputs = [part.contiguous() for part in self.project(x)[None, None].chunk(3, -1)]
        if self.group is None:
            return x + nn.functional.scaled_dot_product_attention(*inputs)[0, 0]
        return x + RingAttention.apply(self.group, *inputs)[0, 0]


def network(kind):
    torch.manual_seed(0)
    blocks = [Block(4 * (index + 1)) for index in range(4 if kind == "pipeline" else 2)]
    if kind == "context":
        blocks.insert(1, Attention())
    return nn.Sequential(*blocks, *[Experts()] * (kind == "experts")).double()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5, foreach=False)


def batch(step, reader):
    generator = torch.Generator().manual_seed(100 * step + reader)
    inputs = torch.randn(BATCH, WIDTH, generator=generator, dtype=torch.float64)
    return inputs, inputs.flip(1)


def backward(model, step, reader, weight=1):
    inputs, targets = batch(step, reader)
    (weight * nn.functional.mse_loss(model(inputs), targets)).backward()


def mesh_of(gloo=(), **sizes):
    names, override = tuple(sizes), dict.fromkeys(gloo, "gloo")
    shape = tuple(sizes.values())
    return init_device_mesh("cpu", shape, mesh_dim_names=names, backend_override=override)


def split_blocks(model, mesh):
    for block in model:
        parallelize_module(block, mesh, {"up": ColwiseParallel(), "down": RowwiseParallel()})


def stage_of(module, index, count, group):
    hidden = torch.empty(BATCH // 2, WIDTH, dtype=torch.float64, requires_grad=True)
    shapes = (hidden if index else hidden.detach(), hidden)
    return PipelineStage(module, index, count, torch.device("cpu"), *shapes, group=group)


# Each kind returns this rank's model, its `replicas=`, its reader, and its backward pass.


def single(model):
    mesh = mesh_of(replicate=dist.get_world_size(), shard=1)
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    return model, None, dist.get_rank(), None


def pipeline(model):
    """Without a mesh, and with two stages on each rank."""
    replicas = [[0, 1], [2, 3]]
    reader, position = divmod(dist.get_rank(), 2)
    within, _ = dist.new_subgroups_by_enumeration(replicas, backend="gloo")
    across, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
    wrapped = {
        index: DistributedDataParallel(model[index], process_group=across)
        for index in (position, position + 2)
    }
    stages = [stage_of(module, index, 4, within) for index, module in wrapped.items()]
    schedule = ScheduleLoopedBFS(stages, 2, loss_fn=nn.functional.mse_loss)

    def run(step):
        inputs, targets = batch(step, reader)
        schedule.step(target=targets) if position else schedule.step(inputs)

    return nn.ModuleList(wrapped.values()), replicas, reader, run


def tensor(model):
    """Without FSDP, so the script averages the shards itself. A replica has every other rank."""
    mesh = mesh_of(tp=2, replicate=2)
    split_blocks(model, mesh["tp"])
    reader = mesh.get_local_rank("replicate")

    def run(step):
        backward(model, step, reader)
        with torch.no_grad():
            for parameter in model.parameters():
                shard = parameter.grad.to_local()
                dist.all_reduce(shard, dist.ReduceOp.AVG, mesh.get_group("replicate"))

    return model, mesh["replicate"], reader, run


def sharded_tensor(model):
    mesh = mesh_of(("shard", "tp"), replicate=2, shard=2, tp=2)
    split_blocks(model, mesh["tp"])
    for module in (*model, model):
        fully_shard(module, mesh=mesh["replicate", "shard"])
    return model, mesh["replicate"], dist.get_rank() // 2, None


def context(model):
    mesh = mesh_of(replicate=2, cp=2)
    model[1].group = mesh.get_group("cp")
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    reader, position = mesh.get_coordinate()

    def run(step):
        inputs, targets = (whole.chunk(2)[position] for whole in batch(step, reader))
        nn.functional.mse_loss(model(inputs), targets).backward()

    return model, mesh["replicate"], reader, run


def experts(model):
    dense = mesh_of(("shard",), replicate=2, shard=2)
    sparse = mesh_of(("ep",), replicate=2, rest=1, ep=2)
    assert dense.get_group("replicate") is not sparse.get_group("replicate")
    layer = model[-1]
    layer.mesh = sparse["ep"]
    layer.weight = nn.Parameter(distribute_tensor(layer.weight.data, layer.mesh, [Shard(0)]))
    fully_shard(layer, mesh=sparse["replicate", "rest"])
    for module in (*model[:-1], model):
        fully_shard(module, mesh=dense)
    return model, dense["replicate"], dist.get_rank(), None


def values(tensors):
    return [getattr(tensor, "_local_tensor", tensor).tolist() for tensor in tensors]


def arrive_late():
    """This rank enters each new view of its replicate groups after the others."""
    install = Averages.install

    def install_late(*arguments, **options):
        compute(0.5)
        install(*arguments, **options)

    Averages.install = install_late


def update(model, optimizer, folder, step, reader, joined=True):
    """Logs the step for the replay, unless the job has discarded it."""
    before = values(model.parameters())
    optimizer.step()
    optimizer.zero_grad()
    if joined and values(model.parameters()) != before:
        with open(pathlib.Path(folder) / "log", "a") as file:
            file.write(json.dumps([step, reader]) + "\n")


def train(kind, folder, victim, setup=0):
    """Kills ``victim``, and ends two steps after its replica has returned."""
    rank, size = dist.get_rank(), dist.get_world_size()
    unused = dist.new_group(backend="gloo")
    everyone = dist.new_group(group_desc="loss_of_model")  # its name suggests shards
    whole = network(kind)
    names = {id(layer): name for name, layer in whole.named_modules()}
    model, replicas, reader, run = globals()[kind](whole)
    model.register_buffer("rank", torch.tensor(rank), persistent=False)
    optimizer = sgd(model)
    job = papilio.attach(model, optimizer, replicas=replicas)
    if not job.joined:
        with pytest.raises(dist.DistBackendError, match="cannot return to the gloo group"):
            dist.barrier(unused)
        compute(setup)
        arrive_late()
    membership, together = job._job.membership, 0
    for step in job.steps(10_000):
        joined, absent = job.joined, set(range(size)) - set(membership.members)
        if joined and (rank, step) == (victim, FAULTY_STEP):
            fire(folder)
        if joined and absent:
            wait_until(lambda: absent <= set(membership.latecomers()), 60, "the restart")  # noqa: B023
            compute(0.05)
        run(step) if run else backward(model, step, reader)
        update(model, optimizer, folder, step, reader, joined)
        total = all_reduce(torch.tensor(float(rank)), "max", everyone).item()
        if joined and step > FAULTY_STEP and not absent and (together := together + 1) == 2:
            break
    assert total == size - 1 and model.rank == rank
    weights = {
        f"{names[id(layer)]}.{name}": (p.full_tensor() if isinstance(p, DTensor) else p).tolist()
        for layer in model.modules()
        for name, p in layer.named_parameters(recurse=False)
    }
    return {"weights": weights, "received": job.states_received}


def lose_counterpart(how, folder, steps):
    """Rank 1 drops out of its replicate group, but stays in the job. Returns the weights."""
    rank = dist.get_rank()
    model, replicas, reader, run = tensor(network("tensor"))
    optimizer = sgd(model)
    job = papilio.attach(model, optimizer, replicas=replicas)
    (counterparts,) = job._job.membership.averages.groups
    if rank == 1:
        arrive_late()
    for step in job.steps(steps):
        if (how, rank, step) == ("evicted", 0, FAULTY_STEP):
            counterparts.expel(1)
        if (how, rank, step) == ("left", 1, FAULTY_STEP):
            counterparts.withdraw()
        run(step)
        update(model, optimizer, folder, step, reader)
    return {name: weight.full_tensor().tolist() for name, weight in model.named_parameters()}


def lose_counterpart_at_every_step(folder, good_step):
    """Rank 1 drops out of its replicate group in all other steps. Returns the step of the error."""
    model, replicas, reader, run = tensor(network("tensor"))
    optimizer = sgd(model)
    job = papilio.attach(model, optimizer, replicas=replicas)
    (counterparts,) = job._job.membership.averages.groups
    with pytest.raises(papilio.Diverged, match="the last 20 steps were discarded"):
        for step in job.steps(100):
            if dist.get_rank() == 1 and step != good_step:
                counterparts.withdraw()
            run(step)
            update(model, optimizer, folder, step, reader)
    return step


class Cursor:
    position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def restore(api, folder, written):
    """Kills rank 3 after 40 steps. The restarted ranks return the position of their cursor."""
    rank, folder = dist.get_rank(), pathlib.Path(folder)
    mesh = mesh_of(replicate=2, tp=2)
    model, cursor = network("tensor"), Cursor()
    split_blocks(model, mesh["tp"])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0, foreach=False)
    job = getattr(papilio, api)(model, optimizer, replicas=mesh["replicate"], local=[cursor])
    if not job.joined:
        (folder / f"restored{rank}").touch()
        return cursor.position
    membership = job._job.membership
    for _ in job.steps(10_000):
        if cursor.position == {2: 40, 3: written}.get(rank):
            stored = f'"position", {cursor.position}'.encode()
            if cursor.position:
                discovery = connect(membership.group)
                wait_until(lambda: stored in (discovery.backup() or b""), 30, "the backup")  # noqa: B023
            membership.watch._discovery.back_up = lambda state: None
            (folder / f"stored{rank}").touch()
        if cursor.position == 40 and rank == 3:
            wait_until((folder / "stored2").exists, 30, "the backup of rank 2")
            fire(folder)
        if cursor.position == 42 and rank < 2:
            wait_until(lambda: len(list(folder.glob("restored*"))) == 2, 60, "the restart")
            return None
        backward(model, 0, 0)
        cursor.position += 1
        optimizer.step()


def replay(kind, folder):
    """Returns the weights, and the readers whose batches have counted in each step."""
    model, readers = network(kind), collections.defaultdict(set)
    optimizer = sgd(model)
    for step, reader in map(json.loads, (folder / "log").read_text().splitlines()):
        readers[step].add(reader)
    for step in sorted(readers):
        for reader in readers[step]:
            backward(model, step, reader, 1 / len(readers[step]))
        if kind == "experts":  # an expert's gradient is the sum over the two ranks of its replica
            model[-1].weight.grad *= 2
        optimizer.step()
        optimizer.zero_grad()
    return dict(model.named_parameters()), [len(readers[step]) for step in sorted(readers)]
