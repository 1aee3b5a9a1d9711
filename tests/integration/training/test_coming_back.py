"""What a restarted rank finds: how the job began, what nobody handed over, a job that is over."""

import time

import pytest
import tiers
from cluster import Cluster, Zygote, wait_until
from test_rejoin import START, Job, same
from timing import check_duration

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(autouse=True, scope="module")
def loaded():
    Zygote.get().load("trainer")


def said(rank, text: str) -> list:
    return [line for line in rank.errors if text in line]


# What frameworks do before they train. Nobody could give a restarted rank these values but its
# predecessor: they name processes.
BEGINNING = """
me = os.getpid()
folder = [f"run-{me}"] if rank == 0 else [None]
dist.broadcast_object_list(folder)
pids = [None] * n
dist.all_gather_object(pids, me)
part = [None]
dist.scatter_object_list(part, [f"part {r} of {me}" for r in range(n)] if rank == 0 else None)
dist.barrier()
highest = torch.tensor([me])
dist.all_reduce(highest, dist.ReduceOp.MAX)
mean = torch.full((64,), float(me))
dist.all_reduce(mean, dist.ReduceOp.AVG)
whole = torch.zeros(n, 3, dtype=torch.int64)
dist.all_gather_into_tensor(whole, torch.full((1, 3), me))
began = [folder, pids, part, highest.tolist(), mean.tolist(), whole.tolist()]
"""


@pytest.mark.parametrize("victim", tiers.cases([0, 2], ci=[0]))
def test_collectives_before_the_training_give_a_restarted_rank_what_its_predecessor_got(victim):
    with Cluster(3) as ranks:
        job = Job(ranks, "wrapped=True")
        job.source = BEGINNING + job.source + "\nresult['began'] = began"
        job.start()
        job.await_step(5)
        pids = [rank.pid for rank in ranks]
        ranks[victim].kill()
        job.restart(victim)
        job.await_joined(victim)
        summaries = job.stop()
        assert same(summaries)
        assert ranks[victim].pid != pids[victim]
        for rank, summary in enumerate(summaries):
            folder, seen, part, highest, mean, whole = summary["began"]
            assert folder == [f"run-{pids[0]}"]
            assert part == [f"part {rank} of {pids[0]}"]
            assert seen == pids
            assert highest == [max(pids)]
            assert mean == pytest.approx([sum(pids) / 3] * 64)
            assert whole == [[pid] * 3 for pid in pids]


@pytest.mark.nightly
def test_a_script_that_begins_in_another_way_after_a_restart_may_keep_its_own_values():
    beginning = """
if "PAPILIO_REJOIN" not in os.environ:
    dist.broadcast_object_list([rank])
    dist.barrier()
seen = torch.full((n,), rank)
with papilio.tolerant():
    dist.all_gather_into_tensor(seen, torch.tensor([rank]))
"""
    with Cluster(3) as ranks:
        job = Job(ranks)
        job.source = beginning + job.source + "\nresult['seen'] = seen.tolist()"
        job.start()
        job.await_step(5)
        ranks[1].kill()
        job.restart(1)
        job.await_joined(1)
        summaries = job.stop()
        assert same(summaries)
        assert [summary["seen"] for summary in summaries] == [[0, 1, 2], [1, 1, 1], [0, 1, 2]]


def test_a_schedule_that_nobody_handed_over_is_named_and_comes_along():
    with Cluster(3) as ranks:
        job = Job(ranks, "handed=False")
        job.start()
        job.await_step(20)
        ranks[1].kill()
        job.await_step(job.at(0)[0] + 20)
        job.restart(1)
        job.await_joined(1)
        summaries = job.stop()
        assert same(summaries)
        assert {summary["epoch"] for summary in summaries} == {summaries[0]["step"]}
        for rank in ranks:
            (line,) = said(rank, "this job was not given")
            assert "the ConstantLR of this training" in line


def finish(ranks, chosen) -> None:
    """Their scripts end, as scripts do."""
    for rank in chosen:
        ranks[rank].send("leave")
    for rank in chosen:
        assert "leaving" in ranks[rank].receive()
        assert "handlers_done" in ranks[rank].receive()


def ended_well(rank) -> bool:
    assert "leaving" in rank.receive()
    wait_until(lambda: said(rank, "the others have finished the job"), what="a line")
    return rank.wait() == 0


def test_a_rank_that_is_restarted_when_the_others_have_finished_ends_well():
    with Cluster(3) as ranks:
        job = Job(ranks)
        job.start()
        job.await_step(10)
        ranks[2].kill()
        job.stop([0, 1])
        finish(ranks, [0, 1])
        ranks.store.delete_key("stop")
        job.restart(2)
        assert ended_well(ranks[2])


def test_a_rank_that_came_back_ends_with_the_job_whatever_its_own_loop_says():
    with Cluster(3) as ranks:
        job = Job(ranks)
        job.start()
        job.await_step(10)
        ranks[2].kill()
        job.source = START.format("").replace("trainer.run()", "trainer.run(for_ever=True)")
        job.restart(2)
        job.await_joined(2)
        job.stop([0, 1])
        finish(ranks, [0, 1])
        assert ended_well(ranks[2])


def test_who_leads_is_the_lowest_rank_that_lives():
    with Cluster(4) as ranks:
        job = Job(ranks)
        job.start()
        job.await_step(10, 3)
        ranks[0].kill()
        ranks[1].kill()
        wait_until(lambda: job.at(2)[2] == job.at(3)[2] > 1, what="a view without ranks 0 and 1")
        job.await_step(job.at(3)[0] + 10, 3)
        job.source = f"alone = papilio.leader()\n{job.source}\nresult['alone'] = alone"
        job.restart(1)
        job.await_joined(1)
        summaries = job.stop([1, 2, 3])
        assert same(summaries)
        back, *others = [summary["leaders"] for summary in summaries]
        for leaders in others:
            assert [who for _, who in leaders if who != 1] == [0, 2]
        # It leads from the end of the step in which it was let in, for everybody; not before.
        assert summaries[0]["alone"] == 2
        assert [who for _, who in back] == [2, 1]
        assert {tuple(leaders[-1]) for leaders in others} == {tuple(back[-1])}


@pytest.mark.timing
def test_the_others_train_on_while_it_stays_away():
    patience = 2.0
    busy = 4.0
    away = 5.0
    with Cluster(3, patience=patience, slow_strikes=1, blacklist_seconds=away) as ranks:
        job = Job(ranks)
        job.source = job.source.replace("run()", "run(step_seconds=0.03)")
        job.start()
        job.await_step(20)
        begin = time.monotonic()
        ranks.store.set("busy/1", str(busy))
        wait_until(lambda: said(ranks[1], "rejoining in 5 s"), 40, "its word")
        step = job.at(0)[0]
        wait_until(lambda: job.at(0)[2] == job.at(1)[2] > 1, 60, "rank 1 in a view again")
        assert time.monotonic() - begin > busy + away and job.at(0)[0] > step + 20
        summaries = job.stop(after=10)
        assert same(summaries)
        check_duration(max(summaries[0]["longest"], summaries[2]["longest"]), at_most=2 * patience)


@pytest.mark.nightly
def test_two_that_came_back_do_not_train_on_when_the_job_is_over():
    with Cluster(4) as ranks:
        job = Job(ranks)
        job.start()
        job.await_step(10)
        job.source = job.source.replace("run()", "run(for_ever=True)")
        for rank in (2, 3):
            ranks[rank].kill()
            job.restart(rank)
            job.await_joined(rank)
        assert same(job.stop([0, 1]))
        finish(ranks, [0, 1])
        assert ended_well(ranks[2]) and ended_well(ranks[3])
