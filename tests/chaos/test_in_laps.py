"""One of three ranks is killed or stopped when it has taken half of the laps of a tensor."""

import signal

import pytest
from cluster import wait_until
from faults import stopped
from test_in_a_duet import CALLS, NUMEL, halfway

KEPT = 5 * 23_840  # of 11 laps
GIVEN = (1, 3, 9)  # times the ramp: all sums, and 3/2 of each, are exact in float32
THREE = CALLS.replace("8**rank", "3**rank")


def half_done(whose, factor, error=None):
    return {
        "error": error,
        "runs": [[KEPT, sum(GIVEN)], [NUMEL, factor]],
        "told": [[KEPT, [0, 1, 2]], [NUMEL, whose]],
        "report": ["degraded", NUMEL, 4 * NUMEL],
        "broken off": 1,
        "fallback": 4 * (NUMEL - KEPT) if error else 0,
    }


def others_go_on(ranks, victim):
    others = [rank for rank in range(3) if rank != victim]
    expected = half_done(others, 1.5 * sum(GIVEN[rank] for rank in others))
    assert [ranks[rank].receive()["result"] for rank in others] == [expected] * 2


@pytest.mark.timeout(120)
@pytest.mark.parametrize("victim", [0, 2])  # the common memory is that of rank 0
def test_killed(victim, tmp_path):
    with halfway(tmp_path, victim, THREE, 3) as (ranks, _):
        ranks[victim].kill()
        others_go_on(ranks, victim)


@pytest.mark.timeout(120)
def test_killed_in_a_strict_call(tmp_path):
    with halfway(tmp_path, 2, THREE, 3, mode="strict") as (ranks, _):
        (tmp_path / "end").touch()
        ranks[2].kill()
        for rank in (0, 1):
            got = ranks[rank].receive()["result"]
            assert (got["error"], got["runs"]) == ("PeerFailed", [[NUMEL, GIVEN[rank]]])


@pytest.mark.timeout(120)
def test_stopped_until_the_others_have_gone_on(tmp_path):
    with halfway(tmp_path, 1, THREE, 3, mode="bounded", patience=2.0) as (ranks, hook):
        ranks[1].signal(signal.SIGSTOP)
        wait_until(lambda: stopped(ranks[1].pid), what="SIGSTOP")
        others_go_on(ranks, 1)
        hook.release()
        ranks[1].signal(signal.SIGCONT)
        assert ranks[1].receive()["result"] == half_done([1], 3 * GIVEN[1], "Evicted")
