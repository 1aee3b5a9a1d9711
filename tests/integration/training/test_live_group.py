"""live_group() has no absent ranks."""

import signal

import pytest
import tiers
from cluster import Cluster
from scripts import PREAMBLE, await_line, results_of

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]


@pytest.mark.quick
def test_the_live_group_gathers_and_saves_without_rank_0(tmp_path):
    source = f"""
import pytest
assert papilio.live_group().size() == 3
die_once(rank == 0)
group = papilio.live_group()
assert papilio.live_group() is group
with pytest.raises(papilio.PeerFailed):
    dcp.save({{"model": model}}, checkpoint_id={str(tmp_path / "all")!r})
dcp.save({{"model": model}}, checkpoint_id={str(tmp_path)!r}, process_group=group)
saved = weights(model)
train(model, optimizer, 0)
dcp.load({{"model": model}}, checkpoint_id={str(tmp_path)!r}, process_group=group)
assert weights(model) == saved
result = [None] * dist.get_world_size(group)
dist.all_gather_object(result, [rank, dist.get_rank(group)], group)
dist.destroy_process_group()
"""
    with Cluster(3) as ranks:
        ranks[0].send("collective", source=PREAMBLE + source)
        assert ranks.run(PREAMBLE + source, ranks=[1, 2]) == [[[1, 0], [2, 1]]] * 2


@pytest.mark.parametrize(
    ("victim", "method"),
    tiers.cases(
        [(1, "prepare_local_plan"), (1, "write_data"), (0, "finish")], ci=[(1, "write_data")]
    ),
)
def test_a_save_in_which_a_rank_dies_does_not_return(victim, method, tmp_path):
    source = f"""
if rank == {victim}:
    dcp.FileSystemWriter.{method} = lambda *_, **__: die_once(True)
dcp.save({{"model": model}}, checkpoint_id={str(tmp_path)!r})
"""
    with Cluster(3) as ranks:
        ranks[victim].send("collective", source=PREAMBLE + source)
        for answer in ranks.all("collective", ranks={0, 1, 2} - {victim}, source=PREAMBLE + source):
            assert answer["error"] == "PeerFailed", answer
        assert not (tmp_path / ".metadata").exists()


def test_a_rank_that_the_live_group_evicts_knows_that_it_is_outside():
    source = """
job = papilio.attach(model, optimizer)
for step in job.steps(8):
    train(model, optimizer, step)
    if step == 4:
        group = papilio.live_group()
        rank or signal.raise_signal(signal.SIGSTOP)
        dist.all_reduce(torch.ones(1), group=group)
        result = [rank > 0 or papilio.leader() == 1, job.joined]
result += [weights(model), papilio.live_group().size()]
"""
    with Cluster(3, patience=3.0) as ranks:
        for rank in ranks:
            rank.send("collective", source=PREAMBLE + source)
        await_line(ranks[1], "peer 0 lost")
        ranks[0].signal(signal.SIGCONT)
        frozen, other, _ = results_of([rank.receive() for rank in ranks])
        assert frozen == [True, False, other[2], 3] and other[1]
