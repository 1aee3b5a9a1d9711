"""Who is waited for, and who is left out, in each kind of loop."""

import pytest
import tiers
from cluster import Cluster
from scripts import PREAMBLE, await_line

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]


@pytest.mark.parametrize("loop", tiers.cases(["range(12)", "job.steps(12)"], ci=["job.steps(12)"]))
def test_a_rank_that_evaluates_is_waited_for(loop):
    source = f"""
job = papilio.attach(model, optimizer)
for step in {loop}:
    compute(4 * ((rank, step) == (0, 8)))
    dist.barrier()
    train(model, optimizer, step)
result = [job.step, job.states_received, papilio.stats()["rounds"]["degraded"]]
"""
    with Cluster(3, patience=2.0) as ranks:
        assert ranks.run(PREAMBLE + source) == [[12, 0, 0]] * 3
        await_line(ranks[1], "waits for rank 0")


def test_a_rank_evicted_near_the_end_gets_the_final_state(tmp_path):
    source = f"""
import pathlib
finished = pathlib.Path({str(tmp_path / "finished")!r})
job = papilio.attach(model, optimizer)
for step in job.steps(12):
    if (rank, step) == (0, 9):
        wait_until(finished.exists, 40, "the last step of the others")
    train(model, optimizer, step)
    if step == 11:
        finished.touch()
result = [updates(optimizer), weights(model), job.joined, job.states_received > 0]
"""
    with Cluster(3, patience=2.0) as ranks:
        late, other, _ = ranks.run(PREAMBLE + source)
        assert late == [12, other[1], True, True]


@pytest.mark.quick
def test_a_plain_loop_stops_waiting_at_the_third_delay():
    source = """
job = papilio.attach(model, optimizer)
result = []
while job.step < 8:
    compute(4 * (rank == 2 and job.step >= 5))
    loss_at(model, job.step).backward()
    result.append(len(papilio.last_report().chunks[0].contributors))
    optimizer.step()
"""
    with Cluster(3, patience=2.0) as ranks:
        ranks[2].send("collective", source=PREAMBLE + source)
        assert ranks.run(PREAMBLE + source, ranks=[0, 1]) == [[3] * 7 + [2]] * 2


def test_a_slow_rank_is_left_out_until_it_recovers_and_no_sample_is_lost():
    source = """
job = papilio.attach(model, optimizer)
seen, sizes = [], []
for batch in job.batches(torch.utils.data.DataLoader(range(240))):
    compute(0.5 if rank == 1 and not job.states_received else 0.06)
    dist.barrier()  # the others' wait must not pass for computing
    train(model, optimizer, job.step)
    seen += batch.tolist() * job.counts
    sizes.append(len(papilio.last_report().chunks[0].contributors))
import itertools
result = [seen, [size for size, _ in itertools.groupby(sizes)]]
"""
    with Cluster(4, patience=2.0, blacklist_seconds=0.5) as ranks:
        results = ranks.run(PREAMBLE + source)
        assert sorted(sample for seen, _ in results for sample in seen) == list(range(240))
        assert results[0][1] == [4, 3, 4]
        await_line(ranks[0], "rank 1 is evicted for now")


def test_a_rank_that_returns_in_a_later_epoch_moves_to_that_epoch(tmp_path):
    source = f"""
import pathlib
later = pathlib.Path({str(tmp_path / "later")!r})
job = papilio.attach(model, optimizer)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
for epoch in job.epochs(5):
    for batch in job.batches(range(20)):
        if (rank, job.step) == (0, 8):
            wait_until(later.exists, 40, "a later epoch")
        if (rank, epoch) == (1, 1):
            later.touch()
            pace()
        assert epoch == job.epoch
        train(model, optimizer, batch)
    scheduler.step()
    dist.all_reduce(torch.ones(epoch + 1))
result = [scheduler.get_last_lr(), weights(model), job.states_received > 1]
"""
    with Cluster(2, patience=2.0) as ranks:
        late, other = ranks.run(PREAMBLE + source)
        assert late == [[0.01 / 32], other[1], True]
