"""A banned rank's data is in no element of an average, for as long as the ban lasts."""

import pytest
from cluster import Cluster, wait_until

# Small tensors have one reducer, which changes from call to call; large ones have a shard on each.
AVERAGES = """
result = set()
for numel in [1 << 18, *[100] * 12]:
    values = torch.full((numel,), 1001.0 if rank == 1 else 1.0)
    dist.all_reduce(values, dist.ReduceOp.AVG)
    result |= set(values.tolist())
result = sorted(result)
"""
ATTACH = """
model = torch.nn.Linear(1, 1)
torch.job = papilio.attach(model, torch.optim.SGD(model.parameters()), hook=False)
"""
STEP = "torch.job.step_boundary(); dist.barrier(); result = papilio.last_report().view"


@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.parametrize("itself", [True, False])
@pytest.mark.quick
def test_no_shard_has_the_banned_data(size, itself):
    callers = [rank for rank in range(size) if itself or rank != 1]
    with Cluster(size) as ranks:
        ranks.run("papilio.ban(1)", ranks=callers)
        assert ranks.run(AVERAGES) == [[1.0]] * size
        ranks.run("papilio.unban(1)", ranks=callers)
        assert ranks.run(AVERAGES) == [[1 + 1000 / size]] * size


@pytest.mark.parametrize("victim", [1, 3])
def test_a_ban_outlasts_a_death_and_a_return(victim):
    others = [rank for rank in range(4) if rank != victim]
    with Cluster(4) as ranks:
        ranks.run(ATTACH + "if rank != 1: papilio.ban(1, seconds=3000)")
        ranks[victim].kill()
        wait_until(lambda: ranks.run(STEP, ranks=others) == [2] * 3, what="the second view")
        assert ranks.run(AVERAGES, ranks=others) == [[1.0]] * 3
        ranks.restart(victim)
        ranks[victim].send("collective", source=ATTACH + "torch.job.step_boundary()\n" + STEP)
        wait_until(lambda: ranks.run(STEP, ranks=others) == [3] * 3, what="the third view")
        assert ranks[victim].receive()["result"] == 3
        assert ranks.run(AVERAGES) == [[1.0]] * 4
        term = "(entry,) = papilio.blacklist(); result = entry.expires - entry.since"
        assert all(2900 < left < 3000 for left in ranks.run(term, ranks=[0, 2, 3]))
