"""Programs that were written for the released commit eb4a870 keep working. This file passes there
as it stands: do not change it to suit a later version."""

import pathlib
import signal

import pytest
from cluster import Cluster, wait_until

RELEASED = pathlib.Path(__file__).resolve().parents[1] / "released"

WATCH = """
torch.heard = []
papilio.on_event(lambda event: torch.heard.append([event.kind, event.rank]))
for _ in range(30):
    dist.all_reduce(torch.ones(1000))
"""
AVERAGE = """
gradient = torch.full((1000,), 10.0**rank)
dist.all_reduce(gradient, op=dist.ReduceOp.AVG)
report = papilio.last_report()
result = [gradient.unique().tolist(), report.outcome, list(report.chunks[0].contributors)]
"""
WITHOUT_RANK_2 = [[5.5], "degraded", [0, 1]]


def heard(ranks, event):
    return any(event in one for one in ranks.run("result = torch.heard", ranks=[0, 1]))


@pytest.mark.timeout(60)
def test_every_name_is_still_there():
    with Cluster(1, init=False) as ranks:
        source = f"import sys; sys.path.insert(0, {str(RELEASED)!r}); import surface\n"
        today = ranks[0].run(source + "result = surface.surface()")
    assert set((RELEASED / "surface.txt").read_text().splitlines()) - set(today) == set()


@pytest.mark.timeout(60)
def test_a_program_that_bans_a_rank_and_outlives_it():
    with Cluster(3) as ranks:
        ranks.run(WATCH)
        assert ranks.run(AVERAGE) == [[[37], "complete", [0, 1, 2]]] * 3
        ranks[0].run("papilio.ban(2)")
        assert ranks[0].run("result = [entry.rank for entry in papilio.blacklist()]") == [2]
        ranks[0].run("papilio.unban(2)")
        ranks[2].kill()
        assert ranks.run(AVERAGE, ranks=[0, 1]) == [WITHOUT_RANK_2] * 2
        for kind in ("blacklisted", "readmitted", "peer_lost"):
            wait_until(lambda kind=kind: heard(ranks, [kind, 2]), what=kind)


@pytest.mark.timeout(60)
def test_a_program_that_waits_for_nobody_hears_who_is_slow():
    with Cluster(3, mode="bounded", patience=1.0) as ranks:
        ranks.run(WATCH)
        ranks[2].signal(signal.SIGSTOP)
        assert ranks.run(AVERAGE, ranks=[0, 1]) == [WITHOUT_RANK_2] * 2
        wait_until(lambda: heard(ranks, ["peer_slow", 2]), what="peer_slow")
