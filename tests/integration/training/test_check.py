"""The continuous check repairs a faulty rank, and costs a healthy job no step."""

import pytest
from cluster import SOAK, Cluster
from scripts import PREAMBLE, await_line, results_of

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]

# A second model that is not attached, and that skips the same step, is the oracle.
FAULTY = """
job = papilio.attach(model, optimizer)
for step in range(20):
    factor = 1.0
    if (rank, step) == (0, 12):
        {fault}
    train(model, optimizer, step, factor)
job.close()
oracle, its_optimizer = usual()
for step in sorted(set(range(20)) - {{12}}):
    papilio.ban(0) if step in {excluded} else papilio.unban(0)
    train(oracle, its_optimizer, step)
result = [weights(model) == weights(oracle), job.states_received]
"""


@pytest.mark.parametrize(
    ("fault", "excluded", "line"),
    [
        ("model.module[2].weight.data[3, 3].neg_()", (), "other weights"),
        pytest.param(
            "model.module[0].bias.data.fill_(float('nan'))",
            range(13, 17),
            "other weights",
            marks=pytest.mark.nightly,
        ),
        ("factor = 1e6", (), "a gradient norm"),
        ("factor = 1e30", (), "NaN or Inf"),
    ],
)
def test_a_faulty_rank_is_named_and_repaired(fault, excluded, line):
    """A bad batch costs only its step."""
    with Cluster(3) as ranks:
        results = ranks.run(PREAMBLE + FAULTY.format(fault=fault, excluded=excluded))
        assert results == [[True, int(line == "other weights")], [True, 0], [True, 0]]
        await_line(ranks[1], f"rank 0 has {line}")


CLIPPED = """
job = papilio.attach(model, optimizer)
for step in range(14):
    optimizer.zero_grad()
    (loss_at(model, step) * (1e30 if (rank, step) == (0, 12) else 1)).backward()
    norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    assert norm.isinf() == (step == 12)
    optimizer.step()
result = updates(optimizer)
"""


def test_clipping_does_not_hide_a_gradient_whose_norm_overflows():
    with Cluster(3) as ranks:
        assert ranks.run(PREAMBLE + CLIPPED) == [13] * 3
        await_line(ranks[1], "rank 0 has NaN or Inf")


SCALED = """
job = papilio.attach(model, optimizer)
scaler = torch.amp.GradScaler("cpu")
for step in range(30):
    optimizer.zero_grad()
    broken = rank == 1 and scaler.get_scale() > {limit}
    scaler.scale(loss_at(model, step) * (float("nan") if broken else 1)).backward()
    scaler.step(optimizer)
    scaler.update()
import pickle
scale = pickle.loads(pickle.dumps(scaler)).get_scale()
result = [scale, updates(optimizer), [entry.rank for entry in papilio.blacklist()]]
"""


@pytest.mark.parametrize(("limit", "expected"), [(16, [16, 18, []]), (0, [65536, 13, [1]])])
def test_only_an_overflow_at_every_scale_is_blamed(limit, expected):
    with Cluster(3) as ranks:
        assert ranks.run(PREAMBLE + SCALED.format(limit=limit)) == [expected] * 3


HEALTHY = """
def run(attached):
    model, optimizer = usual()
    scaler = torch.amp.GradScaler("cpu", growth_interval=20)
    job = attached and papilio.attach(model, optimizer, scaler)
    for step in range({steps}):
        skew = (1e-4, 1e-4, 1.0)[rank] if step > 10 else 1.0
        spike = 200 if step % 37 == 20 + rank else 0 if step % 11 == rank else 1
        for part in range(2):
            with torch.autocast("cpu", torch.float16):
                loss = loss_at(model, 2 * step + part) * skew * spike
            scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return weights(model), updates(optimizer), job and job.states_received
result = [run(False), run(True)]
"""


@pytest.mark.timeout(1200)
def test_spikes_skew_overflows_and_accumulation_change_no_bit():
    steps = 10_000 if SOAK else 100
    with Cluster(3) as ranks:
        for plain, checked in ranks.run(PREAMBLE + HEALTHY.format(steps=steps), timeout=1100):
            assert plain == checked and plain[1] < steps


@pytest.mark.quick
def test_another_rounding_costs_no_step():
    source = """
job = papilio.attach(model, optimizer)
for step in job.steps(60):
    train(model, optimizer, step)
    for parameter in model.parameters() if rank == 2 else []:
        parameter.data.copy_(parameter.data.nextafter(torch.randn_like(parameter)))
result = [updates(optimizer), papilio.stats()["bans"], weights(model), job.states_received]
"""
    with Cluster(3) as ranks:
        first, _, odd = ranks.run(PREAMBLE + source)
        assert first[:3] == odd[:3] and odd[:2] == [60, 0] and 1 <= odd[3] <= 5


TIED = """
import pytest
for step in range(8):
    train(model, optimizer, step)
expected = weights(model)
del model, optimizer
def run(damages):
    model, optimizer = usual()
    job = papilio.attach(model, optimizer, checkpoint={folder!r}, save_every=3)
    try:
        for step in job.steps(8):
            train(model, optimizer, step)
            if damages and (rank, step) == (0, {step}):
                bias = model.module[0].bias
                {fault}
    finally:
        job.close()
    return weights(model)
with pytest.raises(papilio.Diverged, match=r"ranks .0, 1. have different states.*step-3"):
    run(damages=True)
assert run(damages=False) == expected
"""


@pytest.mark.parametrize(
    ("step", "fault"),
    [
        (3, "bias.data.add_(0.1)"),
        (5, "bias.data.add_(0.1)"),  # the save precedes the next check
        (5, "optimizer.state[bias]['exp_avg'].add_(1); bias.data.mul_(1 + 1e-6)"),
    ],
    ids=["in a step", "before a save", "in the optimizer"],
)
def test_two_ranks_that_differ_stop_and_resume_from_the_checkpoint(step, fault, tmp_path):
    with Cluster(2) as ranks:
        ranks.run(PREAMBLE + TIED.format(folder=str(tmp_path), step=step, fault=fault))


def test_two_ranks_may_differ_at_the_start_and_by_rounding():
    source = """
model.module[0].bias.data.add_(rank)
first = torch.optim.AdamW(model.module[0].parameters(), 0.01)
second = torch.optim.AdamW(model.module[2].parameters(), 0.01)
job = papilio.attach(model, [first, second])
for step in job.steps(9):
    second.zero_grad()
    train(model, first, step)
    second.step()
    for parameter in model.parameters() if rank else []:
        parameter.data.mul_(1 + 1e-6)
result = [weights(model), updates(second), job.states_received > 1]
"""
    with Cluster(2) as ranks:
        one, other = ranks.run(PREAMBLE + source)
        assert one[0] == other[0] and other[1:] == [8, True]


def test_a_rank_that_keeps_diverging_ends_with_the_difference():
    source = """
job = papilio.attach(model, optimizer)
for step in range(10):
    optimizer.param_groups[0]["lr"] = 0.5 if rank == 0 else 0.25
    optimizer.step(lambda: loss_at(model, step).backward())
result = [updates(optimizer), weights(model)]
"""
    with Cluster(3) as ranks:
        odd, *others = ranks.all("collective", source=PREAMBLE + source)
        assert odd["error"] == "Diverged"
        assert "lr of parameter group 0 (0.5 instead of 0.25)" in odd["text"]
        one, other = results_of(others)
        assert one == other and one[0] == 10


def test_uneven_inputs_still_work():
    source = """
job = papilio.attach(model, optimizer)
with model.join():
    for step in range(3 + 2 * rank):
        train(model, optimizer, step)
result = weights(model)
"""
    with Cluster(2) as ranks:
        one, other = ranks.run(PREAMBLE + source)
        assert one == other


@pytest.mark.parametrize(
    ("victim", "method", "how"),
    [
        (0, "Snapshot.read", "SIGKILL"),
        (2, "Received.write", "SIGSTOP"),
        pytest.param(0, "Snapshot.read", "SIGSTOP", marks=pytest.mark.nightly),
        pytest.param(2, "Received.write", "SIGKILL", marks=pytest.mark.nightly),
    ],
)
def test_a_repair_survives_the_loss_of_a_donor_or_the_receiver(victim, method, how):
    source = f"""
import itertools
from papilio._state import snapshot
from papilio._job.transfer import transfer
transfer._PIECE, calls = 64, itertools.count()
def failing(*arguments, original=snapshot.{method}):
    if threading.current_thread() is not threading.main_thread() and next(calls) == 0:
        os.kill(os.getpid(), signal.{how})
    return original(*arguments)
if rank == {victim}:
    snapshot.{method} = failing
job = papilio.attach(model, optimizer)
for step in job.steps(9):
    if (rank, step) == (2, 4):
        model.module[0].bias.data.add_(1)
    train(model, optimizer, step)
result = [weights(model), updates(optimizer), papilio.live_group().size()]
"""
    with Cluster(3, patience=3.0) as ranks:
        ranks[victim].send("collective", source=PREAMBLE + source)
        one, other = ranks.run(PREAMBLE + source, ranks={0, 1, 2} - {victim})
        assert one == other and one[1:] == [8, 2]
