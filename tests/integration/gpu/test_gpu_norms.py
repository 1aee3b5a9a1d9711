"""The batched norms of attach() are those of a rank's own gradients, before any average."""

import copy

import pytest
import torch
import torch.distributed as dist
from gpu_ranks import Gpus
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import papilio
from papilio._job.checks import check, norms


class Network(nn.Module):
    def __init__(self, recomputes):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(32, 32) for _ in range(4))
        self.recomputes = recomputes

    def forward(self, x):
        """The first layer's gradient, which comes last, belongs to a nested backward pass."""
        x = x.detach().requires_grad_()
        for index, layer in enumerate(self.layers):
            is_nested = self.recomputes and index % 2 == 0
            x = checkpoint(layer, x, use_reentrant=True) if is_nested else layer(x)
        return x.square().mean()


def average_in_place(parameter):
    dist.all_reduce(parameter.grad, dist.ReduceOp.AVG)


def wrapped(module, way):
    if way == "hooks":
        for parameter in module.parameters():
            parameter.register_post_accumulate_grad_hook(average_in_place)
        return module
    if way == "fsdp":
        shape = (dist.get_world_size(), 1)
        return fully_shard(module, mesh=init_device_mesh("cuda", shape, mesh_dim_names=("r", "s")))
    options = {way: True} if way in ("gradient_as_bucket_view", "static_graph") else {}
    return DistributedDataParallel(module, **options)


def reported_and_own_norms(way, batch_bytes):
    reported, own = [], []
    row, limit = check.Check.row, norms._BATCH_BYTES
    check.Check.row = lambda self, norm, scaler: (
        reported.append(float(norm)) or row(self, norm, None)
    )
    norms._BATCH_BYTES = batch_bytes
    torch.manual_seed(0)
    on_cpu = Network(way == "recomputation")
    model = wrapped(copy.deepcopy(on_cpu).cuda(), way)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    job = papilio.attach(model, optimizer, check=True)
    for step in job.steps(3):
        squares = 0.0
        for part in range(2 if way == "accumulation" else 1):
            x = torch.randn(4, 32) * (1 + step + part + dist.get_rank())
            on_cpu.zero_grad()
            on_cpu(x).backward()
            squares += sum(p.grad.square().sum().item() for p in on_cpu.parameters())
            model(x.cuda()).backward()
        own.append(squares**0.5)
        optimizer.step()
        optimizer.zero_grad()
    job.close(well=True)
    check.Check.row, norms._BATCH_BYTES = row, limit
    return reported, own


@pytest.fixture(scope="module")
def ranks():
    with Gpus(2) as made:
        yield made


@pytest.mark.parametrize(
    "way",
    [
        "ddp",
        "gradient_as_bucket_view",
        "static_graph",
        "recomputation",
        "accumulation",
        "hooks",
        "fsdp",
    ],
)
@pytest.mark.parametrize("batch_bytes", [6000, 64 << 20])
def test_each_rank_reports_its_own_norm(ranks, way, batch_bytes):
    for reported, own in ranks.apply(reported_and_own_norms, way, batch_bytes):
        assert reported == pytest.approx(own, rel=1e-4)


def norms_of_odd_gradients():
    kinds = [torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.complex64]
    gradients = [torch.full((3, 4), 300.0, dtype=kind, device="cuda").t() for kind in kinds * 2]
    gradients += [torch.empty(0, device="cuda"), torch.full((12,), 300.0)]
    gradients.append(torch.full((12,), 300.0, device="cuda").expand(2, 12))
    results = []
    for last in (0.0, float("nan"), float("inf")):
        total = norms.Norms()
        for key, gradient in enumerate([*gradients, torch.full((1,), last, device="cuda")]):
            total.add(gradient, key)
        results.append(float(total.take()))
    return [*results, total.take()]


def test_all_types_and_devices_add_up(ranks):
    expected = [pytest.approx(300 * (13 * 12) ** 0.5), float("inf"), float("inf"), -1]
    assert ranks.apply(norms_of_odd_gradients) == [expected] * 2
