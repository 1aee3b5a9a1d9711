"""The defaults, the optimizers of newcomers, and the advice on the size of a pool."""

import types

import pytest
import torch
from cluster import Cluster
from diloco_scripts import HEAD, rare_weights_move_by, with_restarts

import papilio
from papilio._diloco.model.newcomers import SecondMomentPrior
from papilio._diloco.records import Rule
from papilio._diloco.rounds.pace import Pace

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]


def test_the_defaults_send_four_bits_and_resume_the_earlier_ones(tmp_path):
    source = """
model, optimizer = tally(1 << 20)
job = papilio.DiLoCo(model, optimizer, overlap=False, outer_momentum=0, on_round=rounds.append,
                     checkpoint={folder!r}, {arguments})
for step in job.steps({total}):
    add(model, optimizer, slice(None))
result = rounds[0].step, rounds[1].bytes_sent / 2**20
"""
    runs = [
        ("every=50, codec='int8'", 110, 50, 1),
        ("", 170, 135, 0.5),
        ("audit=True", 240, 200, 0.5),
    ]
    for arguments, total, first_round, size in runs:
        with Cluster(2) as ranks:
            script = source.format(folder=str(tmp_path / "saved"), arguments=arguments, total=total)
            step, sent = ranks.run(HEAD + script)[0]
        assert step == first_round and sent == pytest.approx(size, rel=0.15)


def test_only_a_restarted_member_starts_from_the_mean_second_moment():
    source = """
model = Tally(4)
optimizer = torch.optim.Adam(model.parameters(), betas=(0.9, 0.5))
job = papilio.DiLoCo(model, optimizer, every=2, overlap=False, on_round=rounds.append)
result = None
for step in job.steps(10**6):
    compute(0.01)
    add(model, optimizer, 0, factor=2.0)
    result = result or optimizer.state[model.counts]["exp_avg_sq"].tolist()
    if rank == 2 and rounds:
        if rounds[0].number > 1:
            break
        os.kill(os.getpid(), signal.SIGKILL)
job.finish()
"""
    with Cluster(3) as ranks:
        assert with_restarts(ranks, [2], source) == [[2, 0, 0, 0]] * 2 + [[6, 4, 4, 4]]


@pytest.mark.parametrize("fused", [False, True])
def test_the_prior_applies_once_and_outlasts_an_overflow(fused):
    weights = torch.zeros(4, requires_grad=True)
    optimizer = torch.optim.Adam([weights], betas=(0.9, 0.5), fused=fused)
    scaler = torch.amp.GradScaler("cpu")
    SecondMomentPrior([optimizer], lambda: True)
    for gradient in (float("inf"), 2.0, 2.0):
        optimizer.zero_grad()
        scaler.scale(gradient * weights[0]).backward()
        scaler.step(optimizer)
        scaler.update()
    assert optimizer.state[weights]["exp_avg_sq"].tolist() == [5, 2, 2, 2]


@pytest.mark.parametrize("name", ["Adafactor", "Adagrad", "Adamax"])
def test_a_newcomer_hardly_moves_the_weights_with_small_gradients(name):
    assert rare_weights_move_by(getattr(torch.optim, name), is_newcomer=False) > 0.5
    assert rare_weights_move_by(getattr(torch.optim, name), is_newcomer=True) < 0.02


def train_on_a_single_batch():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1, bias=False)
    ddp = torch.nn.parallel.DistributedDataParallel(model, process_group=papilio.host_group())
    optimizer = torch.optim.Adam(model.parameters())
    job = papilio.DiLoCo(ddp, optimizer, audit=True)
    steps = []
    for batch in job.batches(torch.utils.data.DataLoader(torch.ones(2, 4), batch_size=2)):
        ddp(batch).sum().backward()
        optimizer.step()
        plain = (1e-3 * model.weight.grad**2).flatten().tolist()
        found = optimizer.state[model.weight]["exp_avg_sq"].flatten().tolist()
        steps.append({"counts": job.counts, "is_plain": found == pytest.approx(plain)})
        optimizer.zero_grad()
    return steps[0]


def test_a_rank_without_a_first_batch_keeps_the_optimizer_of_its_host():
    with Cluster(2, environment={"LOCAL_WORLD_SIZE": "2"}) as ranks:
        first_steps = ranks.apply(train_on_a_single_batch)
    assert sorted(step["counts"] for step in first_steps) == [False, True]
    assert all(step["is_plain"] for step in first_steps), first_steps


@pytest.mark.parametrize(("where", "share", "warnings"), [("0", 0, 1), ("rank", 1, 0)])
def test_the_owner_is_told_once_that_members_repeat_each_other(where, share, warnings):
    source = f"""
model, optimizer = tally()
job = papilio.DiLoCo(model, optimizer, every=1, overlap=False, on_round=rounds.append)
said = []
job._job.membership.say = said.append
for step in job.steps(30):
    add(model, optimizer, {where})
result = [finished.noise_share for finished in rounds], said
"""
    with Cluster(2) as ranks:
        results = ranks.run(HEAD + source)
    for shares, _ in results:
        assert shares[:25] == [None] * 19 + [pytest.approx(share, abs=1e-3)] * 6
    assert str(results).count("More members add little") == warnings


@pytest.mark.parametrize("codec", ["int4", "sparse"])
def test_the_owner_is_told_once_that_miners_lengthen_the_rounds(codec):
    said = []
    membership = types.SimpleNamespace(say=said.append)
    pace = Pace(types.SimpleNamespace(rule=Rule(30, codec), every=30, membership=membership), True)
    for _ in range(10):
        pace.on_round(steps=120, seconds=12, average=1, uploads=10, work=0.5)
    (warning,) = said
    assert "120 steps instead of every=30" in warning and "admit fewer miners" in warning
    assert ('codec="sparse"' in warning) == (codec != "sparse")
