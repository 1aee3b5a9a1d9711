"""A restarted rank does not begin its per-rank state anew unless that is right or confirmed."""

import os
import signal

import pytest
import torch
import torch.distributed as dist
from cluster import Cluster, wait_until
from scripts import die_once, train, usual

import papilio
from papilio._job.checkpoints.joint_backups import EMPTY

pytestmark = pytest.mark.timeout(120)


class Reader:
    """It outgrows the limit of a backup at position ``grows_at``."""

    def __init__(self, grows_at):
        self.position = 0
        self._grows_at = grows_at

    def state_dict(self):
        size = (5 << 20) * (self.position >= self._grows_at)
        return {"position": self.position, "buffer": torch.zeros(size, dtype=torch.uint8)}

    def load_state_dict(self, state):
        self.position = state["position"]


def await_backup(membership, is_empty):
    """Over links, rank 1 sends its backups to the two others, at a limited rate."""
    membership.watch.write_backup()
    if membership.links and is_empty and dist.get_rank() != 1:
        wait_until(lambda: (membership.links.backups.held(1) or [0, b""])[1] == EMPTY)
    dist.barrier()


def read(death, grows_at, confirms=False):
    """Rank 1 dies. Returns the position after ``attach()``, or the refusal."""
    os.environ["PAPILIO_NEW_STATE"] = str(int(confirms))
    model, optimizer = usual()
    job = papilio.attach(model, optimizer, local=[reader := Reader(grows_at)])
    first = reader.position
    try:
        for step in job.steps(10**6):
            if step == death and job.joined and not job.states_received:
                await_backup(job._job.membership, is_empty=grows_at < death)
                die_once(dist.get_rank() == 1)
            if job.joined and job.states_received:
                job.values["returned"] = True
            reader.position += 1
            train(model, optimizer, step)
            if job.joined and "returned" in job.values:
                return first
    except papilio.Diverged as error:
        return str(error)


def restart(ranks, *arguments):
    ranks.restart(1)
    ranks[1].begin(read, *arguments)
    return ranks[1].result()


def lose_rank_1(ranks, *arguments):
    for rank in ranks:
        rank.begin(read, *arguments)
    assert ranks[1].wait(60) == -signal.SIGKILL


@pytest.mark.parametrize("transport", ["auto", pytest.param("tls", marks=pytest.mark.nightly)])
def test_state_without_a_backup_begins_anew_only_if_that_is_confirmed(transport):
    with Cluster(3, transport=transport) as ranks:
        lose_rank_1(ranks, 40, 10)
        refusal = restart(ranks, 40, 10)
        assert "rank 1 cannot restore its Reader_0" in refusal and "PAPILIO_NEW_STATE=1" in refusal
        ranks[1].kill()
        assert restart(ranks, 40, 10, True) == 0
        assert [ranks[0].result(), ranks[2].result()] == [0, 0]


def test_a_rank_whose_predecessor_has_not_trained_needs_no_backup():
    with Cluster(3) as ranks:
        lose_rank_1(ranks, 0, 10**6)
        assert restart(ranks, 0, 10**6) == 0
