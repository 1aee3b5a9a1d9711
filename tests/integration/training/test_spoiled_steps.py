"""Bad and skipped batches together with divided models, several optimizers and BatchNorm."""

import copy
import itertools
import math

import pytest
import tiers
import torch
import torch.distributed as dist
from cluster import Cluster
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import parallel
from torch.utils.data import DataLoader

import papilio
from papilio.integrations._course import Course
from papilio.integrations._pace import Pace, Plan

pytestmark = pytest.mark.timeout(150)

INPUTS = torch.randn(12, 4, generator=torch.Generator().manual_seed(1))
SPOILED = 5  # the sample


def on_all(size, function, *arguments):
    with Cluster(size) as ranks:
        return ranks.apply(function, *arguments, timeout=120)


def train_divided(kind, event):
    """Returns the distance from a plain training without the spoiled sample, or an error."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 4), nn.Linear(4, 4))
    plain = copy.deepcopy(model)
    mesh = init_device_mesh(
        "cpu", (1, 2), mesh_dim_names=("replicate", "tp"), backend_override={"tp": "gloo"}
    )
    plan = {"0": parallel.ColwiseParallel(), "1": parallel.RowwiseParallel()}
    parallel.parallelize_module(model, mesh["tp"], plan)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5, foreach=False)
    rule = {"every": 4, "outer_lr": 1, "outer_momentum": 0, "codec": "raw"}
    options = rule if kind == "DiLoCo" else {}
    job = getattr(papilio, kind)(model, optimizer, replicas=mesh["replicate"], **options)
    try:
        for batch in job.batches(DataLoader(range(len(INPUTS))), same=mesh["tp"]):
            strikes = SPOILED in batch and dist.get_rank() == 1
            if strikes and event == "skip":
                job.skip()
            model(INPUTS[batch]).square().mean().backward()
            if strikes and event == "nan":
                model[0].weight.grad.to_local()[0, 0] = math.nan
            elif event.endswith("bias") and len(INPUTS) - 1 in batch and dist.get_rank() == 1:
                gradient = model.get_parameter(event).grad
                getattr(gradient, "_local_tensor", gradient).add_(1)
            optimizer.step()
            optimizer.zero_grad()
    except ValueError as error:
        return str(error)
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1, momentum=0.5)
    for inputs in (*INPUTS[:SPOILED], *INPUTS[SPOILED + 1 :]):
        plain(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return (model(INPUTS) - plain(INPUTS)).abs().max().item()


EVENTS = ["DiLoCo nan", "DiLoCo skip", "attach skip"]


@pytest.mark.parametrize("case", tiers.cases(EVENTS, ci=EVENTS[:1]))
def test_what_one_partner_spoils_costs_exactly_that_step(case):
    assert max(on_all(2, train_divided, *case.split())) < 1e-5


@pytest.mark.parametrize("name", tiers.cases(["1.bias", "2.bias"], ci=["1.bias"]))
def test_diloco_compares_replicated_dtensors_and_plain_copies(name):
    for text in on_all(2, train_divided, "DiLoCo", name):
        assert f"{name} differs between the ranks 0 and 1" in text


def skip_after_backward():
    model = nn.parallel.DistributedDataParallel(nn.Linear(12, 1, bias=False))
    nn.init.zeros_(model.module.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    job = papilio.attach(model, optimizer)
    for batch in job.batches(DataLoader(range(12))):
        model(torch.eye(12)[batch]).sum().backward()
        if SPOILED in batch:
            job.skip()
        optimizer.step()
        optimizer.zero_grad()
    return (model.module.weight[0] == 0).nonzero().flatten().tolist()


def test_a_skip_after_the_backward_pass_costs_the_step():
    assert on_all(2, skip_after_backward) == [[4, 5]] * 2


def skip_in_a_hook():
    """The Trainer of transformers fetches a step's batches, runs on_step_begin, and then trains."""
    model = nn.Linear(12, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    job = papilio.attach(model, optimizer)
    course = Course(job, Pace(optimizer), Plan(12, 1, 1, None))
    batches = course.batches(DataLoader(range(12)), accumulate=2)
    while fetched := list(itertools.islice(batches, 2)):
        if job.step == 2:
            job.skip()
        for batch in fetched:
            course.weigh(batch)
            model(torch.eye(12)[batch.data]).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return (model.weight[0] == 0).nonzero().flatten().tolist()


def test_a_hook_skips_the_next_of_the_batches_that_a_framework_has_fetched():
    assert on_all(1, skip_in_a_hook) == [[4]]


def spoil_statistics(kind, remedy):
    model = nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    scaler = torch.amp.GradScaler("cpu", enabled=remedy == "scaler")
    job = getattr(papilio, kind)(model, optimizer, scaler)
    for batch in job.batches(DataLoader(range(12), 3)):
        loss = model(INPUTS[batch] * (math.nan if SPOILED in batch else 1)).square().sum()
        if loss.isnan() and remedy == "continue":
            continue
        if loss.isnan() and remedy == "skip":
            job.skip()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return bool(model.eval()(INPUTS).isfinite().all())


REMEDIES = [
    f"{kind} {how}" for kind in ("attach", "DiLoCo") for how in ("skip", "scaler", "continue")
]


@pytest.mark.parametrize("case", tiers.cases(REMEDIES, ci=REMEDIES[:2]))
def test_a_batch_that_the_script_leaves_out_does_not_ruin_the_evaluation(case):
    assert on_all(1, spoil_statistics, *case.split()) == [True]


def diverge_with_two_optimizers():
    model = nn.Linear(4, 4)
    optimizers = [torch.optim.SGD([parameter], lr=0.1) for parameter in model.parameters()]
    job = papilio.attach(model, optimizers)
    with pytest.raises(papilio.Diverged):
        for _ in job.steps(50):
            model(INPUTS * math.nan).sum().backward()
            for optimizer in optimizers:
                optimizer.step()
            model.zero_grad()
    return job.step


def test_a_diverged_model_with_two_optimizers_stops():
    assert on_all(1, diverge_with_two_optimizers) == [19]
