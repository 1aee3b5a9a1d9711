"""What GPU scripts do. Each function runs on all ranks, and compares its training with one process
that has the whole batch."""

import copy

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import papilio


class Mlp(nn.Sequential):
    def forward(self, x):  # torch.compile skips the methods of torch's own modules
        return self[2](self[1](self[0](x)))


def mlp():
    torch.manual_seed(0)
    return Mlp(nn.Linear(128, 2304), nn.GELU(), nn.Linear(2304, 128)).cuda()


def require_like_one_process(
    model, reference, shape=(16, 128), divides=True, attaches=False, tolerance=1e-3
):
    """The tolerance is relative to what the training has changed."""
    rank, size = dist.get_rank(), dist.get_world_size()
    optimizers = [torch.optim.SGD(module.parameters(), lr=0.5) for module in (model, reference)]
    job = papilio.attach(model, optimizers[0]) if attaches else None
    untrained = copy.deepcopy(reference)
    for step in range(5):
        generator = torch.Generator().manual_seed(step)
        batch = torch.randn(size * shape[0], *shape[1:], generator=generator).cuda()
        own = batch.chunk(size)[rank] if divides else batch
        for module, optimizer, inputs in zip(
            (model, reference), optimizers, (own, batch), strict=True
        ):
            module(inputs).float().square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    if job:
        assert (job.step, job.states_received) == (5, 0)
        job.close(well=True)
    with torch.no_grad():
        expected = reference(batch)
        error = (model(batch) - expected).norm() / (untrained(batch) - expected).norm()
    assert error < tolerance, error


def convolutions(uses_cudnn):
    torch.backends.cudnn.allow_tf32 = False
    torch.manual_seed(0)
    layers = [nn.Conv2d(3, 64, 3), nn.GroupNorm(4, 64), nn.GELU(), nn.Conv2d(64, 64, 3)]
    reference = nn.Sequential(*layers).cuda()
    model = copy.deepcopy(reference).to(memory_format=torch.channels_last)
    assert not uses_cudnn or torch.backends.cudnn.is_acceptable(model[0].weight)
    require_like_one_process(DistributedDataParallel(model), reference, (4, 3, 8, 8), attaches=True)


def synchronized_batch_norm():
    torch.backends.cudnn.allow_tf32 = False
    torch.manual_seed(0)
    layers = [nn.Conv2d(3, 64, 3), nn.BatchNorm2d(64), nn.GELU(), nn.Conv2d(64, 64, 3)]
    reference = nn.Sequential(*layers).cuda()
    model = nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(reference))
    require_like_one_process(DistributedDataParallel(model), reference, (4, 3, 8, 8))


def fsdp1():
    model = FullyShardedDataParallel(mlp(), device_id=torch.cuda.current_device())
    require_like_one_process(model, mlp())


def fsdp2():
    require_like_one_process(fully_shard(mlp()), mlp())


def fsdp2_in_bfloat16():
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16)
    require_like_one_process(fully_shard(mlp(), mp_policy=policy), mlp(), tolerance=0.1)


def tensor_parallelism():
    mesh = init_device_mesh("cuda", (dist.get_world_size(),))
    model = parallelize_module(mlp(), mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    require_like_one_process(model, mlp(), divides=False)


def compiled_ddp(backend):
    torch.compiler.reset()
    model = torch.compile(DistributedDataParallel(mlp(), bucket_cap_mb=1), backend=backend)
    require_like_one_process(model, mlp(), attaches=True)
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"]


def compiled_collective(options):
    torch.compiler.reset()

    @torch.compile(fullgraph=True, **options)
    def function(x):
        return functional.all_reduce(x * 2, "sum", dist.group.WORLD) + 1

    for value in range(4):
        result = function(torch.full((1 << 16,), float(value), device="cuda"))
        assert result.unique().tolist() == [2 * value * dist.get_world_size() + 1]


def ddp_around_compiled_graphs():
    torch.compiler.reset()
    model = DistributedDataParallel(torch.compile(mlp(), mode="reduce-overhead"))
    require_like_one_process(model, mlp(), attaches=True)
    assert torch._inductor.cudagraph_trees.get_manager(torch.cuda.current_device(), False).roots


def ddp_around_graphed_module():
    sample = torch.zeros(16, 128, device="cuda")
    graphed = torch.cuda.make_graphed_callables(mlp(), (sample,))
    model = DistributedDataParallel(graphed)
    # Only training replays the graphs, and the comparison has a larger batch.
    graphed.register_forward_pre_hook(lambda one, _: one.train(torch.is_grad_enabled()) and None)
    require_like_one_process(model, mlp(), attaches=True)


def captured_collective():
    """Returns the error. The group must work afterwards."""
    x = torch.ones(1 << 16, device="cuda")
    message = None
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        x.add_(1)
        try:
            dist.all_reduce(x)
        except NotImplementedError as error:
            message = str(error)
    dist.all_reduce(x)
    assert x.unique().tolist() == [dist.get_world_size()]
    return message


def replayed_reduce_scatter():
    size = dist.get_world_size()
    whole, part = torch.ones(size << 16, device="cuda"), torch.zeros(1 << 16, device="cuda")
    dist.reduce_scatter_tensor(part, whole)  # starts NCCL
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        dist.reduce_scatter_tensor(part, whole)
    for value in (2, 3):
        whole.fill_(value)
        graph.replay()
        assert part.unique().tolist() == [value * size]
