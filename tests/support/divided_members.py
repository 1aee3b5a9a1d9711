"""Trainings of DiLoCo members whose ranks divide one model, and their single-process oracles."""

import collections
import os

import torch
import torch.distributed as dist
from cluster import Cluster, Zygote
from scripts import compute, die_once
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils import data

import papilio

WIDTH = 8
HIDDEN = 601  # a codec leaves smaller models exact
STEPS = 4
SAMPLES = 37
PLAIN_MEAN = {"every": 1000, "codec": "raw", "outer_momentum": 0}


def hosts(*sizes, **options):
    Zygote.get().load("divided_members")
    own = [
        {"LOCAL_RANK": str(rank), "LOCAL_WORLD_SIZE": str(size), "GLOO_SOCKET_IFNAME": "lo"}
        for size in sizes
        for rank in range(size)
    ]
    return Cluster(sum(sizes), environments=own, **options)


def script(call):
    return f"from divided_members import *\nresult = {call}"


def listed(state):
    return {name: value.tolist() for name, value in state.items()}


def whole_state(model):
    state = model.state_dict().items()
    return listed({name: getattr(value, "full_tensor", value.detach)() for name, value in state})


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)
        self.norm = nn.BatchNorm1d(WIDTH)
        self.up.bias.requires_grad_(False)

    def forward(self, x):
        return self.norm(x + self.down(self.up(x).tanh()))


def two_blocks(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(collections.OrderedDict(stage0=Block(), stage1=Block()))


def batch(step, member):
    inputs = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(10 * step + member))
    return inputs, inputs.flip(1)


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.05, momentum=0.5, foreach=False)


def train_alone(model, optimizer, member, steps):
    for step in steps:
        inputs, targets = batch(step, member)
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()


def mean_of_trainings(weights, steps=None):
    """The parameters after one round of members with these weights and numbers of steps."""
    mean = collections.defaultdict(int)
    for member, weight in enumerate(weights):
        model = two_blocks()
        train_alone(model, sgd(model), member, range(steps[member] if steps else STEPS))
        for name, parameter in model.named_parameters():
            mean[name] += parameter.detach() * weight / sum(weights)
    return mean


def members_of_two_stages():
    shape = (dist.get_world_size() // 2, 2)
    names = ("member", "pp")
    return init_device_mesh("cpu", shape, mesh_dim_names=names, backend_override={"pp": "gloo"})


def pipeline(module, mesh, rows=8, loss=nn.functional.mse_loss):
    """Returns a function that runs the forward and the backward pass."""
    index = mesh.get_local_rank()
    hidden = torch.empty(rows, WIDTH, requires_grad=True)
    shapes = (hidden if index else hidden.detach(), hidden)
    stage = PipelineStage(module, index, 2, torch.device("cpu"), *shapes, group=mesh.get_group())
    schedule = ScheduleGPipe(stage, 1, loss_fn=loss)
    return lambda inputs, targets: schedule.step(target=targets) if index else schedule.step(inputs)


def train_stage(run, optimizer, member, steps):
    for step in steps:
        run(*batch(step, member))
        optimizer.step()
        optimizer.zero_grad()


def declared_pipeline():
    """Both stages have the same names, and the second member starts from other weights."""
    mesh = members_of_two_stages()
    member, index = mesh.get_coordinate()
    model = two_blocks(seed=member)[index]
    run = pipeline(model, mesh["pp"])
    optimizer = sgd(model)
    job = papilio.DiLoCo(model, optimizer, replicas=mesh["member"], **PLAIN_MEAN)
    steps = 0
    for step in job.steps(STEPS):
        train_stage(run, optimizer, member, [step])
        steps += 1
    return listed(job.outer_state_dict()), whole_state(model), steps


def one_of_three_kinds():
    """Hosts with tensor parallelism and FSDP, with two stages, and with a whole model."""
    member = {4: 0, 2: 1, 1: 2}[int(os.environ["LOCAL_WORLD_SIZE"])]
    model = two_blocks()
    if member == 0:
        mesh = papilio.host_mesh(shape=(-1, 2), names=("shard", "tp"))
        for block in model:
            plan = {"up": ColwiseParallel(), "down": RowwiseParallel()}
            parallelize_module(block, mesh["tp"], plan)
            block.up.bias.requires_grad_(False)
        fully_shard(model, mesh=mesh["shard"])
    elif member == 1:
        model = model[papilio.host_mesh().get_local_rank()]
        run = pipeline(model, papilio.host_mesh())
    optimizer = sgd(model)
    job = papilio.DiLoCo(model, optimizer, **PLAIN_MEAN)
    if member == 1:
        train_stage(run, optimizer, member, range(STEPS))
    else:
        train_alone(model, optimizer, member, range(STEPS))
    job.finish()
    return listed(job.outer_state_dict()), whole_state(model)


def resumed(folder, total):
    """One member, which has two stages if it has two ranks."""
    model = two_blocks()
    if is_staged := dist.get_world_size() == 2:
        model = model[dist.get_rank()]
        run = pipeline(model, papilio.host_mesh())
    optimizer = sgd(model)
    job = papilio.DiLoCo(model, optimizer, checkpoint=folder, **PLAIN_MEAN)
    if is_staged:
        train_stage(run, optimizer, 0, job.steps(total))
    else:
        train_alone(model, optimizer, 0, job.steps(total))
    return listed(job.outer_state_dict())


def stages_with_one_seed(is_tied, **options):
    """Returns the stage's matrix after three rounds, or the refusal. The gradients of its two
    stages are equal in the first step, and the script ties the matrices by summing them."""
    mesh = papilio.host_mesh()
    torch.manual_seed(0)
    layers = nn.Linear(WIDTH, HIDDEN), nn.Linear(HIDDEN, WIDTH, bias=False)
    model = Residual(*layers)
    nn.init.zeros_(layers[1].weight)
    run = pipeline(model, mesh)
    optimizer = sgd(model)
    job = papilio.DiLoCo(model, optimizer, every=3, overlap=False, **options)
    try:
        for step in job.steps(9):
            run(*batch(step, dist.get_rank() // 2))
            if is_tied:
                dist.all_reduce(layers[0].weight.grad, group=mesh.get_group())
            optimizer.step()
            optimizer.zero_grad()
    except ValueError as error:
        return str(error)
    return layers[0].weight.tolist()


class Residual(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x)


class Shift(nn.Module):
    def __init__(self, factor):
        super().__init__()
        self.counts = nn.Parameter(torch.zeros(WIDTH))
        self._factor = factor

    def forward(self, x):
        return x + self._factor * self.counts


def pipeline_that_loses_a_rank():
    """A step adds 1/2 to stage 0 at the indices of the member's ranks, and twice that to stage 1.

    Index 7 counts the steps of a member that has returned.
    """
    mesh = members_of_two_stages()
    member, index = mesh.get_coordinate()
    model = Shift(1 + index)
    run = pipeline(model, mesh["pp"], 1, lambda output, targets: -(output * targets).sum())
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    rounds = []
    options = {"every": 4, "codec": "raw", "on_round": rounds.append}
    job = papilio.DiLoCo(model, optimizer, replicas=mesh["member"], **options)
    for _ in job.steps(10**6):
        compute(0.05)
        die_once(dist.get_rank() == 3 and len(rounds) >= 2)
        targets = torch.zeros(1, WIDTH)
        targets[0, 2 * member : 2 * member + 2] = 0.5
        targets[0, 7] = job.states_received > 0 and member == 1
        run(targets, targets)
        optimizer.step()
        optimizer.zero_grad()
        has_returned = job.outer_state_dict()["stage0.counts"][7] > 1
        dist.broadcast(has_returned, 2 * member, mesh.get_group("pp"))
        if member == 0 and has_returned:
            break
    job.finish()
    samples = [[one.samples.get(rank, 0) for rank in range(4)] for one in rounds]
    return model.counts.tolist(), samples


class Indexed(data.Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return index, torch.rand(())


class Shards(data.IterableDataset):
    def __init__(self, samples=range(SAMPLES)):
        self.samples = samples
        self.num_shards = 6

    def shard(self, num_shards, index):
        return Shards(self.samples[index::num_shards])

    def __iter__(self):
        return ((index, torch.rand(())) for index in self.samples)


def shared_batches(kind):
    """Returns the samples of this rank's batches with their augmentation, and the job's count."""
    mesh = papilio.host_mesh(shape=(-1, 2), names=("shard", "tp"))
    model = two_blocks()[0]
    model.norm = nn.Identity()
    parallelize_module(model, mesh["tp"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
    fully_shard(model, mesh=mesh["shard"])
    optimizer = sgd(model)
    job = papilio.DiLoCo(model, optimizer, every=2)
    torch.manual_seed(dist.get_rank())
    loader = data.DataLoader(kind(), 2)
    seen = []
    for indices, noise in job.batches(loader, 2, same=mesh["tp"]):
        model(noise[:, None].expand(-1, WIDTH)).square().mean().backward()
        seen.append(list(zip(indices.tolist(), noise.tolist(), strict=True)) * job.counts)
        if len(seen) % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
    return [sample for samples in seen for sample in samples], job.samples


def one_batch_for_two_members(kind):
    """Returns whether this rank's batch has counted, and the state after the epoch."""
    model = two_blocks()[0]
    model.norm = nn.Identity()
    fully_shard(model, mesh=papilio.host_mesh())
    optimizer = sgd(model)
    job = papilio.DiLoCo(model, optimizer, **PLAIN_MEAN)
    loader = data.DataLoader(data.Subset(Indexed(), [0]) if kind is Indexed else Shards([0]))
    for _ in job.epochs(1):
        for _, noise in job.batches(loader):
            model(noise[:, None].expand(-1, WIDTH)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            counts = job.counts
    return counts, job.samples, whole_state(model)
