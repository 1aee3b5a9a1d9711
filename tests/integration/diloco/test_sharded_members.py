"""Members that shard their model with FSDP2 over different numbers of ranks."""

import signal

import pytest
from cluster import Cluster, Zygote
from diloco_scripts import HEAD, expected_by_default
from patience import SHORT_PATIENCE
from scripts import results_of

pytestmark = [pytest.mark.timeout(180), pytest.mark.usefixtures("scripts")]


@pytest.fixture(autouse=True)
def _fsdp():
    Zygote.get().load("torch.distributed.fsdp")


def hosts(*sizes, **options):
    own = [
        {"LOCAL_RANK": str(rank), "LOCAL_WORLD_SIZE": str(size)}
        for size in sizes
        for rank in range(size)
    ]
    return Cluster(sum(sizes), environments=own, **options)


def test_unequal_hosts_follow_the_update_rule():
    source = """
model, optimizer = sharded_if_possible(Tally(7), torch.optim.SGD, 1.0)
job = papilio.DiLoCo(model, optimizer, every=2, overlap=False, on_round=rounds.append)
for step in job.steps(24):
    compute(0.01)
    add(model, optimizer, rank)
    with torch.no_grad():
        model(0)  # an evaluation leaves the parameters gathered
result = [whole_state(model)["counts"], counted(rounds, 6)]
assert job.outer_state_dict()["counts"].tolist() == result[0]
"""
    with hosts(3, 1, 2) as ranks:
        results = ranks.run(HEAD + source, timeout=120)
    weights, samples = results[0]
    assert results == [results[0]] * 6 and len(samples) > 3
    assert weights[:6] == expected_by_default(samples, [1] * 6, 2, hosts=[0, 0, 0, 1, 2, 2])


RESUMES = """
model, _ = network(rank)
model[0].requires_grad_(False)
model, optimizer = sharded_if_possible(model, torch.optim.AdamW, 0.01)
job = papilio.DiLoCo(model, optimizer, every=3, checkpoint={folder!r}, orthogonalize=True)
moments = lambda: [whole(one["exp_avg"]).tolist() for one in optimizer.state.values()]
before = [whole_state(model), moments()]
data = torch.randn(200, 8, generator=torch.manual_seed(0))
loader, seen = torch.utils.data.DataLoader(data, 8), 0
for epoch in job.epochs({epochs}):
    for batch in job.batches(loader):
        optimizer.zero_grad()
        (model(batch) - batch).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        seen += len(batch) * job.counts
result = [before, [whole_state(model), moments()], seen]
"""


def test_checkpoints_pass_between_sharded_and_plain_members(tmp_path):
    saved = None
    for epochs, sizes in enumerate([(2, 1), (1, 3), (3,)], 1):
        with hosts(*sizes) as ranks:
            source = RESUMES.format(folder=str(tmp_path), epochs=epochs)
            results = ranks.run(HEAD + source, timeout=120)
        before, after, _ = results[0]
        assert sum(one[2] for one in results) == 200
        assert all(one[0] == (saved or before) and one[1][0] == after[0] for one in results)
        assert after[0]["0.weight"] == before[0]["0.weight"] and after[1]
        assert after[0]["3.weight"] != before[0]["3.weight"]
        saved = after


RETURNS = """
model, optimizer = sharded_if_possible(Tally(7), torch.optim.SGD, 1.0)
job = papilio.DiLoCo(model, optimizer, every=4, on_round=rounds.append)
for step in job.steps(10**6):
    compute(0.05)
    {fault}
    back = job.states_received > 0
    add(model, optimizer, [rank, 6] if back else rank)
    if rank == 0 and job.outer_state_dict()["counts"][6] > 1:
        break
job.finish()
result = [whole_state(model)["counts"], counted(rounds, 5), job.states_received]
"""


def check_return(results):
    weights, samples, _ = results[0]
    assert [one[0] for one in results] == [weights] * 5
    assert [one[2] > 0 for one in results] == [False] * 3 + [True] * 2
    assert weights[:3] == expected_by_default(samples, [1] * 5, 4, hosts=[0, 1, 2, 3, 3], size=3)


def test_a_member_that_loses_a_rank_restarts_as_a_whole():
    source = HEAD + RETURNS.format(fault="die_once(rank == 4 and len(rounds) >= 2)")
    with hosts(1, 1, 1, 2, patience=SHORT_PATIENCE) as ranks:
        for rank in ranks:
            rank.send("collective", source=source)
        assert ranks[4].wait(90) == -signal.SIGKILL and ranks[3].wait(30) == 1
        for rank in (3, 4):
            ranks.restart(rank)
            ranks[rank].send("collective", source=source)
        check_return(results_of([rank.receive(120) for rank in ranks]))


def test_the_ranks_of_a_member_rejoin_together_if_one_is_evicted():
    fault = "if rank == 0 and len(rounds) >= 2 and due: job._job.membership.expel([due.pop()])"
    with hosts(1, 1, 1, 2, patience=SHORT_PATIENCE) as ranks:
        check_return(ranks.run(HEAD + "due = [4]" + RETURNS.format(fault=fault), timeout=120))


EVICTED_AGAIN = """
import pathlib
admitted, evicted, due = pathlib.Path({folder!r}, "in"), pathlib.Path({folder!r}, "out"), [4]
def await_eviction(*_):
    admitted.touch()
    wait_until(evicted.exists, 60, "the second eviction")
def evict():
    if rank == 4:
        job._job.{hook} = await_eviction
    if rank == 0 and len(rounds) >= 2 and due:
        job._job.membership.expel([due.pop()])
    if rank == 0 and admitted.exists() and not evicted.exists():
        job._job.membership.expel([4])
        evicted.touch()
"""


@pytest.mark.parametrize("hook", ["replica.classify", "replica.restore_random"])
def test_a_member_returns_if_a_rank_is_evicted_again_at_its_admission(tmp_path, hook):
    """The first hook runs before the state transfer, and the second one once the member is back.
    With the long patience, the test also fails if the others wait for a rank that has left."""
    setup = EVICTED_AGAIN.format(folder=str(tmp_path), hook=hook)
    with hosts(1, 1, 1, 2) as ranks:
        check_return(ranks.run(HEAD + setup + RETURNS.format(fault="evict()")))
        assert "".join(ranks[0].errors).count("peer 4 lost") == 2


def test_a_member_of_many_ranks_rejoins():
    fault = "if rank == 0 and len(rounds) >= 2 and due: job._job.membership.expel([due.pop()])"
    with hosts(1, 4) as ranks:
        results = ranks.run(HEAD + "due = [4]" + RETURNS.format(fault=fault))
    weights, samples, _ = results[0]
    assert [one[0] for one in results] == [weights] * 5
    assert [one[2] for one in results] == [0, 1, 1, 1, 1]
    assert weights[:1] == expected_by_default(samples, [1] * 5, 4, hosts=[0, 1, 1, 1, 1], size=1)


def test_other_ways_to_shard_are_refused():
    source = """
from torch.distributed.fsdp import fully_shard
mesh = papilio.host_mesh()
model, stale = network(0)
fully_shard(model[0], mesh=mesh)
with pytest.raises(ValueError, match="is trained, but not sharded"):
    papilio.DiLoCo(model, torch.optim.SGD(model.parameters()))
fully_shard(model, mesh=mesh)
with pytest.raises(ValueError, match="create the optimizer after"):
    papilio.DiLoCo(model, stale)
other = fully_shard(network(0)[0], mesh=dist.init_device_mesh("cpu", (2,)))
with pytest.raises(ValueError, match="only one sharded module"):
    papilio.DiLoCo(model, torch.optim.SGD(model.parameters()), other)
with pytest.raises(ValueError, match="host_mesh"):
    papilio.DiLoCo(other, torch.optim.SGD(other.parameters()))
"""
    with hosts(2) as ranks:
        ranks.run(HEAD + source)
