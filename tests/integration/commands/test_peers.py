"""``papilio.peers()`` against what was done to a rank: how far behind it is, by all clocks."""

import pytest
from cluster import Cluster, wait_until
from timing import TIMED

NEAR = 0.15  # of the truth

STEPS = """
for k in range({steps}):
    time.sleep({compute} + ({extra} if rank == 2 else 0))  # input: the computation
    dist.all_reduce(torch.ones({numel}))
result = {{p.rank: p.lag for p in papilio.peers()}}
"""


@pytest.mark.timing
@pytest.mark.timeout(90)
@pytest.mark.parametrize("numel", [1000, pytest.param(1 << 20, marks=pytest.mark.nightly)])
def test_a_compute_straggler_that_is_waited_for(numel):
    extra = 0.2 if TIMED else 0.5  # far more than a busy machine delays the other ranks
    with Cluster(4, patience=60.0) as ranks:
        seen = ranks.run(STEPS.format(steps=16, compute=0.02, extra=extra, numel=numel))
    for rank, lags in enumerate(seen):  # rank 2 knows it too
        assert lags["2"] > extra / 2, (rank, lags)
        if TIMED:
            assert lags["2"] == pytest.approx(extra, rel=NEAR), (rank, lags)
        for other in {"0", "1", "3"} - {str(rank)}:
            assert lags[other] < (extra * NEAR if TIMED else lags["2"]), (rank, lags)


@pytest.mark.nightly
@pytest.mark.timing
@pytest.mark.timeout(90)
def test_a_compute_straggler_that_is_not_waited_for():
    """Left out and blacklisted it falls behind further and further; per step it is the same."""
    extra = 0.4
    with Cluster(4, patience=0.1) as ranks:
        source = STEPS.format(steps=24, compute=0.05, extra=extra, numel=1 << 16)
        for rank in ranks:
            rank.send("collective", source=source)
        for rank in (0, 1, 3):
            assert ranks[rank].receive()["ok"]
        assert ranks[2].receive()["ok"]  # many steps later, when all of its data has arrived
        for rank in (0, 1, 3):
            entries = ranks[rank].call(
                "collective",
                source="result = [{p.rank: p.lag for p in papilio.peers()},"
                " [e.rank for e in papilio.blacklist()]]",
            )["result"]
            lags, blacklisted = entries
            assert blacklisted in ([2], []), "its term may be over"
            assert lags["2"] > extra / 2, (rank, lags)
            if TIMED:
                assert lags["2"] == pytest.approx(extra, rel=NEAR), (rank, lags)


@pytest.mark.timeout(90)
def test_gradients_that_are_far_larger_than_those_of_most():
    """They count, and both peers() and the log say whose they are."""
    source = """
tensor = torch.ones(1 << 16)
for k in range(48):
    dist.all_reduce(tensor.fill_(100.0 if rank == 2 else 1.0))
assert (tensor == 103).all(), tensor
result = {p.rank: p.norm for p in papilio.peers()}
"""
    with Cluster(4, patience=60.0) as ranks:
        seen = ranks.run(source)

        def warnings():
            return [line for rank in ranks for line in rank.errors if "gradients of rank" in line]

        wait_until(lambda: len(warnings()) >= 4, what="the warnings of all ranks")
        lines = warnings()
    for rank, norms in enumerate(seen):
        expected = {str(r): 100.0 if r == 2 else 1.0 for r in range(4)}
        assert norms == pytest.approx(expected, rel=1e-3), (rank, norms)
    assert len(lines) == 4, lines  # each rank averages a part, and says it once
    assert all("rank 2 are 100 times" in line for line in lines), lines
