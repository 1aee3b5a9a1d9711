"""The default outer step, orthogonalized progress, and rounds whose length follows the links."""

import pathlib
import shutil

import pytest
import tiers
import torch
from cluster import Cluster
from diloco_scripts import HEAD, expected_by_default
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from papilio._diloco.model import orthogonal
from papilio._diloco.model.weights import OuterWeights
from papilio._diloco.records import Momentum, Step
from papilio._reports import Chunk

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]
SAMPLES = pathlib.Path(__file__).parents[2] / "released" / "checkpoints"
LOOPS = """
model, optimizer = tally()
job = papilio.DiLoCo(model, optimizer, every=2, samples=2 + rank, on_round=rounds.append,
                     overlap={overlap}, checkpoint={folder!r})
result = [weights(model)]
for total in {totals}:
    for step in job.steps(total):
        compute(0.01)
        add(model, optimizer, rank)
    assert torch.equal(job.outer_state_dict()["counts"], model.counts)
    result.append([weights(model), counted(rounds, 3)])
"""


def run_loops(folder, totals, overlap=False, size=3):
    with Cluster(size) as ranks:
        source = LOOPS.format(folder=str(folder), totals=totals, overlap=overlap)
        results = ranks.run(HEAD + source)
    assert results == [results[0]] * size
    return results[0]


@pytest.mark.parametrize("overlap", tiers.cases([True, False], ci=[True]))
def test_loops_and_checkpoints_have_no_look_ahead_but_keep_the_momentum(overlap, tmp_path):
    _, *loops = run_loops(tmp_path / "saved", [25, 31], overlap)
    _, (after, later) = run_loops(tmp_path / "saved", [40], overlap)
    for weights, samples in (*loops, (after, loops[-1][1] + later)):
        assert weights[:3] == expected_by_default(samples, [2, 3, 4], every=2)
    dcp_to_torch_save(max((tmp_path / "saved").glob("*-step-40")), tmp_path / "model.pt")
    assert torch.load(tmp_path / "model.pt")["model.counts"].tolist() == after


@pytest.mark.parametrize("sample", ["format-3", "format-5"])
def test_the_stored_sample_resumes_with_its_momentum(sample, tmp_path):
    folder = shutil.copytree(SAMPLES / sample, tmp_path / "saved")
    before, (after, _) = run_loops(folder, [26], size=1)
    assert before[1] > 0 and after[0] > before[0] + 2
    assert after[1] > before[1] and after[3:] == [0] * 5


def test_the_ranks_of_one_host_train_as_one_machine():
    source = """
model, optimizer = tally()
ddp = torch.nn.parallel.DistributedDataParallel(model, process_group=papilio.host_group())
job = papilio.DiLoCo(ddp, optimizer, every=2, overlap=False)
for step in job.steps(30):
    add(ddp, optimizer, rank)
result = weights(model)[:2]
"""
    with Cluster(2, environment={"LOCAL_WORLD_SIZE": "2"}) as ranks:
        assert ranks.run(HEAD + source) == [[15, 15]] * 2


def test_momentum_moves_neither_frozen_nor_loaded_weights():
    source = """
model = torch.nn.ModuleList(Tally() for _ in range(3))
optimizer = torch.optim.SGD(model.parameters(), 1.0)
job = papilio.DiLoCo(model, optimizer, every=1, overlap=False)
for step in job.steps(12):
    add(lambda where: sum(one(where) for one in model), optimizer, rank)
model[0].requires_grad_(False)
model[1].counts.data.fill_(5)
before = [weights(one) for one in model]
for step in job.steps(15):
    add(model[2], optimizer, 7)
result = [weights(one)[:2] == old[:2] for one, old in zip(model, before)]
"""
    with Cluster(2) as ranks:
        assert ranks.run(HEAD + source) == [[True, True, False]] * 2


@pytest.mark.parametrize("widest", [torch.float32, torch.float64])
def test_parameters_of_several_dtypes_follow_the_step(widest):
    dtypes = (torch.bfloat16, widest, torch.float16, torch.bfloat16, torch.float32)
    shapes = ((70_001,), (3, 5), (), (300, 1000), (0,))
    parameters = [
        torch.nn.Parameter(torch.randn(s).to(d)) for s, d in zip(shapes, dtypes, strict=True)
    ]
    start = [one.detach().to(widest).clone() for one in parameters]
    weights = OuterWeights(parameters, Momentum.LOOK_AHEAD)
    for one in parameters:
        one.data += 1
    progress = [one.detach().to(widest) - old for one, old in zip(parameters, start, strict=True)]
    weights.stage()
    norm = torch.cat([one.flatten() for one in progress]).double().norm().item()
    assert weights.begin_round() == pytest.approx(norm)
    chunk = Chunk(0, len(weights.buffer), *[None] * (len(Chunk._fields) - 2))
    average = [chunk._replace(contributors=[0], weight=2)], {0: 1}
    assert weights.norm_of_mean(*average) == pytest.approx(2 * norm)
    weights.step(Step(1, 0.5), *average)
    weights.merge()
    assert weights.digest() == weights.expected_digest
    for own, outer, old, one in zip(parameters, weights.outer, start, progress, strict=True):
        assert torch.equal(outer, old + 2 * one)
        torch.testing.assert_close(own.data, (outer + one).to(own.dtype))


@pytest.mark.parametrize("shape", [(16, 64), (64, 16), (8, 2, 3, 3)])
@pytest.mark.parametrize("size", [1e-30, 1.0, 1e30])
def test_orthogonalized_progress_keeps_its_norm_and_its_singular_vectors(shape, size):
    torch.manual_seed(0)
    u, _, v = torch.linalg.svd(torch.randn(shape).flatten(1).double(), full_matrices=False)
    values = torch.logspace(0, -1.5, len(v), dtype=torch.float64)
    progress = (size * u * values @ v).float().reshape(shape).contiguous()
    orthogonal.orthogonalize(progress, progress.device)
    found = u.T @ progress.flatten(1).double() @ v.T / size
    assert found.diag().norm() == pytest.approx(values.norm().item(), rel=1e-3)
    assert found.diag().max() < 1.8 * found.diag().min()


def test_only_weight_matrices_are_orthogonalized():
    source = """
torch.manual_seed(0)
table, hidden, head = torch.nn.Embedding(9, 4), torch.nn.Linear(4, 4), torch.nn.Linear(4, 9)
head.weight = table.weight
model = torch.nn.Sequential(table, hidden, head)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
job = papilio.DiLoCo(model, optimizer, orthogonalize=True, codec="raw")
old = [p.detach().clone() for p in model.parameters()]
for step in job.steps(1):
    for p in model.parameters():
        p.grad = torch.randn_like(p)
    hidden.weight.grad = torch.diag(torch.tensor([1, 0.3, 0.1, 0.03]))
    optimizer.step()
result = [torch.allclose(o - p, p.grad, atol=1e-5) for p, o in zip(model.parameters(), old)]
assert (old[1] - hidden.weight).diag().min() > 0.3
"""
    with Cluster(2) as ranks:
        assert ranks.run(HEAD + source) == [[True, False, True, True]] * 2
