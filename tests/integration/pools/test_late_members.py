"""A member for which no work is left runs the body of its loop once, without any effect."""

import pathlib

import pytest
import tiers
import torch
from cluster import Cluster

import papilio
from bench.bed.invited import OWNER, InvitedJob

pytestmark = pytest.mark.timeout(300)

SCRIPT = pathlib.Path(__file__).with_name("late_member.py")
CASES = ["epochs-validator", "steps-validator", "epochs-miner", "steps-miner"]


@pytest.mark.parametrize("case", tiers.cases(CASES, ci=CASES[:1]))
def test_a_volunteer_that_arrives_after_the_loop_has_its_variables(case, tmp_path):
    loop, role = case.split("-")
    command = [SCRIPT, loop, tmp_path, role]
    with InvitedJob(None, tmp_path, command, env={"PAPILIO_PATIENCE": 60}) as job:
        job.prints_failures = True
        founder = job.run_rank(OWNER, job.create(4))
        late = job.run_rank(1, job.issue(1, "anna", role=role))
        assert (founder.ends(), late.ends()) == (0, 0)
        (theirs,), (own,) = founder.reports("end"), late.reports("end")
    assert theirs["counted"] == [True] * 6 and own["counted"] == [False]
    assert own["state"] == theirs["state"] and own["last"] == theirs["last"]
    assert not own["has_moments"]


def share_one_batch():
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(1))
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    job = papilio.DiLoCo(model, optimizer, codec="raw")
    for _ in job.epochs(1):
        for batch in job.batches(torch.utils.data.DataLoader(torch.ones(2, 1), 2)):
            model(batch).sum().backward()
            optimizer.step()
            counts = job.counts
            assert counts or job.save() is None
        state = [int(model[0].num_batches_tracked), model[0].bias.item(), job.step, job.samples]
    return counts, state


@pytest.mark.nightly
def test_a_member_without_a_batch_keeps_the_state_of_the_others():
    with Cluster(2, patience=60.0) as ranks:
        assert sorted(ranks.apply(share_one_batch)) == [
            [False, [1, -2, 1, 2]],
            [True, [1, -2, 1, 2]],
        ]
