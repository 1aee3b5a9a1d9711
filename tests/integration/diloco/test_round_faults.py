"""Members of a DiLoCo job die, freeze, pause and go wrong."""

import signal

import pytest
import tiers
from cluster import Cluster
from diloco_scripts import HEAD, expected, expected_by_default, with_restarts
from scripts import await_line, results_of

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]


@pytest.mark.parametrize(
    ("loop", "transport"),
    [
        ("for _ in job.steps(10**6)", "tls"),
        pytest.param("while True", "auto", marks=pytest.mark.nightly),
    ],
)
def test_a_restarted_rank_0_counts_again_and_its_weights_never_do(loop, transport):
    source = f"""
model, optimizer = tally()
again = "PAPILIO_REJOIN" in os.environ
model.counts.data += 1000 * again
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1.0)
job = papilio.DiLoCo(model, optimizer, scheduler, every=4, outer_momentum=0.5,
                     on_round=rounds.append)
{loop}:
    assert scheduler.last_epoch == job.step or not job.joined
    compute(0.01)
    die_once(rank == 0 and len(rounds) >= 2)
    add(model, optimizer, [rank, 7] if again else rank)
    scheduler.step()
    if job.joined and job.outer_state_dict()["counts"][7] > 3:
        break
job.finish()
result = [weights(model), counted(rounds, 2), job.states_received]
"""
    with Cluster(2, transport=transport) as ranks:
        back, healthy = with_restarts(ranks, [0], source)
    assert back[0] == healthy[0] and back[2] == 1 and healthy[0][2:7] == [0] * 5
    assert healthy[0][:2] == expected(healthy[1], [1, 1], momentum=0.5)


@pytest.mark.quick
def test_the_samples_of_a_killed_member_are_dealt_again(tmp_path):
    source = """
model, optimizer = tally(240)
job = papilio.DiLoCo(model, optimizer, every=5)
loader = torch.utils.data.DataLoader(range(240), 2, shuffle=True)
for epoch in job.epochs(3):
    before = model.counts.detach().clone()
    for batch in job.batches(loader):
        compute(0.01)
        add(model, optimizer, batch)
        die_once(rank == 1 and job.samples > 0)
    assert rank == 1 or ((model.counts - before).min() > 0 and job.samples == 240 * (epoch + 1))
    if rank != 1:  # the job must outlast the restart
        wait_until(lambda: os.path.exists(MARK), 60)
result = [weights(model), job.samples]
"""
    mark = f"MARK = {str(tmp_path / 'back')!r}\n"
    source = source.replace("loader =", "job.joined or open(MARK, 'w')\nloader =")
    with Cluster(3) as ranks:
        results = with_restarts(ranks, [1], mark + source)
    assert results == [[results[0][0], 720]] * 3


def test_the_others_train_while_a_member_is_frozen_and_it_returns():
    source = """
model, optimizer = tally()
job = papilio.DiLoCo(model, optimizer, every=4, on_round=rounds.append)
frozen = False
for step in job.steps(10**6):
    compute(0.01)
    if rank == 2 and rounds and not frozen:
        frozen = os.kill(os.getpid(), signal.SIGSTOP) or True
    add(model, optimizer, rank)
    if rank == 0 and not frozen and any(2 not in one.members for one in rounds):
        frozen = print("true", flush=True) or True
    if rank == 0 and frozen and 2 in rounds[-1].samples:
        break
job.finish()
result = [weights(model), counted(rounds, 3), job.states_received]
"""
    with Cluster(3, patience=3) as ranks:
        for rank in ranks:
            rank.send("collective", source=HEAD + source)
        assert ranks[0].receive() is True
        ranks[2].signal(signal.SIGCONT)
        first, _, back = results_of([rank.receive() for rank in ranks])
    assert (
        back[0] == first[0]
        and back[2] >= 1
        and first[0][:3] == expected_by_default(first[1], [1] * 3, 4)
    )
    assert max(row[0] for row in first[1]) > 12


def test_a_busy_member_is_told_why_it_does_not_count_and_loses_nothing():
    source = """
model, optimizer = tally()
job = papilio.DiLoCo(model, optimizer, every=4, on_round=rounds.append)
for step in range(6):
    add(model, optimizer, rank)
    if (rank, step) == (1, 0):
        while not any(1 in one.skipped for one in job._member.role.history.copy()):
            compute(0.01)
while rank == 0 and not any(1 in one.skipped for one in rounds):
    compute(0.01)
    add(model, optimizer, rank)
job.finish()
result = [weights(model), counted(rounds, 2), job.states_received]
"""
    with Cluster(2, patience=2) as ranks:
        one, other = ranks.run(HEAD + source)
        await_line(ranks[1], "because it finished no step in time")
    assert one == other and one[0][:2] == expected_by_default(one[1], [1, 1], 4)
    assert sum(row[1] for row in one[1]) == 6


@pytest.mark.parametrize(
    ("fault", "line"),
    [
        ("model.counts.data[5] = float('nan')", "its weights have NaN or Inf"),
        ("model.counts.data[5] = 500", "the check has excluded it"),
        ("job._job.replica.weights.outer[0][5] = 1", "outer weights are corrupted"),
    ],
)
def test_wrong_values_of_rank_0_never_reach_the_outer_weights(fault, line):
    source = f"""
model, optimizer = tally()
job = papilio.DiLoCo(model, optimizer, every=2, overlap=False, on_round=rounds.append)
fired = False
while len(rounds) < 20:
    if rank == 0 and len(rounds) >= 10 and not fired:
        fired = True
        {fault}
    add(model, optimizer, rank)
job.finish()
result = [weights(model), counted(rounds, 2)]
"""
    with Cluster(2) as ranks:
        one, other = ranks.run(HEAD + source)
        await_line(ranks[0], line)
    assert one == other and one[0][5] == 0 and all(one[1][19])
    assert one[0][:2] == expected_by_default(one[1], [1, 1], 2)


@pytest.mark.parametrize("victims", tiers.cases([[], [1], [2, 3]], ci=[[], [1]]))
def test_ddp_within_hosts(victims):
    source = f"""
model, optimizer = tally()
host = papilio.host_group()
ddp = torch.nn.parallel.DistributedDataParallel(model, process_group=host)
job = papilio.DiLoCo(ddp, optimizer, every=4, on_round=rounds.append)
watches = rank == {[*victims, 0][0]} and ("PAPILIO_REJOIN" in os.environ or not {victims})
together = 0
for step in job.steps(10**6):
    compute(0.005 * (1 + rank))
    die_once(rank in {victims} and len(rounds) >= 2)
    add(ddp, optimizer, [rank // 2, 4 + rank])
    assert model.counts.grad[rank // 2].item() == -1  # also on a rank that is alone
    ones = torch.ones(1, dtype=torch.int64)
    dist.all_reduce(ones, group=host)
    assert ones.item() == 2
    together += watches and model.counts.grad[4 + rank].item() == -0.5
    shared = torch.cat([model.counts.detach(), torch.tensor([together])])
    with papilio.tolerant():
        dist.all_reduce(shared, dist.ReduceOp.MAX, host)
    assert torch.equal(shared[:-1], model.counts)
    if shared[-1] >= 16:
        break
job.finish()
result = [weights(model), counted(rounds, 4)]
"""
    local = [{"LOCAL_RANK": str(rank % 2), "LOCAL_WORLD_SIZE": "2"} for rank in range(4)]
    with Cluster(4, environments=local) as ranks:
        results = with_restarts(ranks, victims, source)
    weights, samples = results[0]
    assert [one[0] for one in results] == [weights] * 4
    if not victims:
        assert weights[:2] == expected_by_default(
            [[a + b, c + d] for a, b, c, d in samples], [2, 2], 4
        )
