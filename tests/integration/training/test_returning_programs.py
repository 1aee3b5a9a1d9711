"""What a restarted rank's script sees, and what it cannot do to the others."""

import pytest
import tiers
from cluster import Cluster
from scripts import PREAMBLE, await_line, results_of, with_restart

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]


def test_a_returned_rank_loses_in_a_group_of_two():
    source = """
job = papilio.attach(model, optimizer)
for step in range(80):
    die_once((rank, step) == (0, 5))
    train(model, optimizer, step)
    pace()
dist.barrier()
result = job.step
"""
    with Cluster(2, patience=10.0) as ranks:
        returned, healthy = with_restart(ranks, 0, source)
        assert results_of([healthy]) == [80]
        assert returned["error"] == "SchemaMismatch" and "job.steps()" in returned["text"]


@pytest.mark.parametrize(
    "loop",
    tiers.cases(["while job.step < 80", "for _ in job.steps(80)"], ci=["for _ in job.steps(80)"]),
)
def test_hooks_groups_and_per_rank_state_come_back(loop):
    source = f"""
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power
state = power.PowerSGDState(None, start_powerSGD_iter=4)
model.register_comm_hook(state, power.powerSGD_hook)
side, own = dist.new_group([0, 2]), torch.Generator().manual_seed(rank + 7)
job = papilio.attach(model, optimizer, own)
alone = set()
{loop}:
    die_once((rank, job.step) == (0, 9))
    alone |= set() if job.joined else {{job.step}}
    train(model, optimizer, job.step)
    total = torch.full((32,), rank + 1.0)
    if rank != 1:
        dist.all_reduce(total, group=side)
    pace()
result = [weights(model), state.iter, total[0].item(), own.initial_seed(), list(alone)]
"""
    with Cluster(3) as ranks:
        back, _, other = results_of(with_restart(ranks, 0, source))
        assert back == [other[0], 80, 4, 7, [1]] and other[1:] == [80, 4, 9, []]


def test_a_step_that_was_set_and_a_second_loop_are_followed():
    source = """
job = papilio.attach(model, optimizer)
job.step = 1000
for total in (1005, 1080):
    for step in job.steps(total):
        die_once((rank, step) == (1, 1008))
        train(model, optimizer, step)
        pace()
result = [job.step, updates(optimizer), weights(model)]
"""
    with Cluster(2) as ranks:
        healthy, back = results_of(with_restart(ranks, 1, source))
        assert healthy == back and back[:2] == [1080, 80]


def test_without_a_fault_the_job_driven_loop_trains_like_a_distributed_sampler():
    source = """
from torch.utils.data import DataLoader, DistributedSampler
samples = torch.randn(48, 8)
loader = DataLoader(samples, 4, sampler=DistributedSampler(samples))
result = []
for driven in (False, True):
    model, optimizer = usual()
    job = driven and papilio.attach(model, optimizer)
    for epoch in job.epochs(2) if driven else range(2):
        loader.sampler.set_epoch(epoch)
        for batch in job.batches(loader) if driven else loader:
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
    result.append(weights(model))
"""
    with Cluster(3) as ranks:
        for plain, driven in ranks.run(PREAMBLE + source):
            assert driven == pytest.approx(plain, abs=1e-5)


@pytest.mark.parametrize(
    ("loop", "text"),
    [
        ("job.batches(range(rank, 9, n))", "same loader over the whole dataset"),
        ("job.batches(DataLoader(Subset(range(8), range(rank, 8, n))))", "same loader"),
        ("job.batches(iter(range(9)))", "once per epoch"),
        ("list(job.batches(range(9)))", "before the backward pass"),
        ("job.epochs(2)", "job.batches(loader)"),
    ],
)
def test_a_loop_that_would_lose_data_is_refused(loop, text):
    source = f"""
from torch.utils.data import DataLoader, Subset
job = papilio.attach(model, optimizer)
for _ in {loop}:
    train(model, optimizer, 0)
"""
    with Cluster(2) as ranks:
        for answer in ranks.all("collective", source=PREAMBLE + source):
            assert text in answer["text"], answer


def test_a_dataset_that_each_rank_has_cut_is_named():
    source = "next(papilio.attach(model, optimizer).batches(torch.utils.data.DataLoader([rank])))"
    with Cluster(2) as ranks:
        ranks.run(PREAMBLE + source)
        await_line(ranks[0], "different samples on different ranks")


@pytest.mark.parametrize(
    "option",
    [
        "static_graph",
        pytest.param("find_unused_parameters", marks=pytest.mark.nightly),
        pytest.param("gradient_as_bucket_view", marks=pytest.mark.nightly),
    ],
)
def test_options_of_ddp_with_buffers_and_two_optimizers(option):
    source = f"""
net = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8))
model = torch.nn.parallel.DistributedDataParallel(net, {option}=True)
first, last = (torch.optim.Adam(layer.parameters()) for layer in net)
job = papilio.attach(model, [first, last])
for step in job.steps(70):
    die_once((rank, step) == (0, 6))
    last.zero_grad()
    train(model, first, step)
    last.step()
    with torch.no_grad():
        job.joined and loss_at(model, 0)  # DDP then skips its next broadcast of the buffers
    pace()
result = [weights(model), updates(first), updates(last), job.states_received]
"""
    with Cluster(2) as ranks:
        back, other = results_of(with_restart(ranks, 0, source))
        assert back == [other[0], 70, 70, 1]


def test_neither_a_peek_nor_a_ban_loses_samples():
    source = """
job = papilio.attach(model, optimizer)
next(job.batches(range(7)))
rank == 1 or papilio.ban(1)
result = []
for batch in job.batches(range(7)):
    train(model, optimizer, batch)
    result += [batch] * job.counts
"""
    with Cluster(3) as ranks:
        assert ranks.run(PREAMBLE + source) == [[0, 2, 4, 6], [], [1, 3, 5]]
