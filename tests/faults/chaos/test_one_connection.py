"""One connection between two hosts stands still while all else between them goes on: one of several
paths is broken, or TCP has lost the same packet again and again."""

import cases
import pytest
from job import Job
from patience import LONG_PATIENCE
from timing import check_duration

from bench.bed import network

WARM = 25  # rounds; after twenty the budget for a late peer is one second
NUMEL = 1 << 18
HURT = range(WARM + 1, WARM + 4)


@pytest.mark.parametrize("ranks", [] if network.unavailable() else [2, 3])
@pytest.mark.timing
def test_its_data_goes_another_way(ranks):
    net = network.Network(ranks)
    try:
        options = {"mode": "bounded", "patience": LONG_PATIENCE}
        with Job(ranks, cases.Plan(0, (), ()), options, network=net) as job:

            def rounds(salts) -> dict:
                sizes = [{"numel": NUMEL, "salt": salt} for salt in salts]
                return job.together(range(ranks), f"series({sizes!r})")

            rounds(range(1, WARM + 1))
            here, there = net.busiest_connection(0, 1)
            ports = f"{{{here}, {there}}}"
            net.drop(0, rules=[f"tcp sport {ports} tcp dport {ports}"])
            results = rounds(HURT)
            assert sum(net.dropped().values()) > 0, "nothing went by that connection"
            for rank, got in results.items():
                for one in got:
                    assert one["ok"] and not one["wrong"], one
                    report = one["report"]
                    assert (report["outcome"], report["blamed"]) == ("complete", {}), (rank, report)
                check_duration(got[0]["end"] - got[0]["begin"], at_most=1.0)
                check_duration(got[-1]["end"] - got[-1]["begin"], at_most=0.25)  # once is enough
            thoughts = [job.ask(rank, "aftermath()") for rank in range(ranks)]
            assert not any(thinks["events"] for thinks in thoughts), thoughts
            assert sum(thinks["lane_detours"] for thinks in thoughts) in (1, 2)  # one for each end
    finally:
        net.close()
