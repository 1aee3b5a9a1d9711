"""One reducer gives one rank other averages than the rest, and its checksums are right."""

import pytest
from cluster import Cluster, wait_until
from timing import TIMED

REDUCER, MISLED, SEQ = 1, 2, 5  # of four ranks, that one is watched in that round
ROUNDS = """
import oracle
wrong = {}
for k in range(1, SEQ + 17):  # the last call carries the digests
    tensor = oracle.tensor(rank, k, 1 << 18)
    dist.all_reduce(tensor)
    report = papilio.last_report()
    assert report.outcome == "complete", report
    wrong[report.seq] = oracle.count_wrong(tensor, report, n, rank, k)
result = [{seq: count for seq, count in wrong.items() if count}, papilio.stats()]
"""


@pytest.mark.quick
def test_the_ranks_find_out_and_name_the_reducer():
    environments = [{}, {}, {}, {}]
    environments[REDUCER] = {"PAPILIO_TEST_DAMAGE": f"returning:{SEQ}:to={MISLED}"}
    with Cluster(4, environments=environments) as ranks:
        seen = ranks.run(f"SEQ = {SEQ}" + ROUNDS)
        assert seen[REDUCER][1]["test"]["damaged_bytes"] > 0
        for rank, (wrong, stats) in enumerate(seen):
            assert set(wrong) == ({str(SEQ)} if rank == MISLED else set()), (rank, wrong)
            assert (stats["equivocations"] > 0) == (rank != REDUCER), (rank, stats)
        for rank in ranks:
            if rank.rank == REDUCER:
                continue
            wait_until(lambda r=rank: r.call("events")["events"], what="an event")
            (event,) = rank.call("events")["events"]
            assert (event["kind"], event["rank"]) == ("equivocation", REDUCER)
            assert (event["reason"], event["seq"]) == ("corrupt", SEQ)
            wait_until(lambda r=rank: "inconsistent results" in "".join(r.errors), what="the log")
            (line,) = [line for line in rank.errors if "inconsistent results" in line]
            assert f"peer {REDUCER} " in line and f"seq {SEQ}" in line
            refusal = rank.call("collective", source="dist.all_reduce(torch.ones(100))")
            assert f"rank {REDUCER} has sent different averages" in refusal["text"]


THEN_SMALL = """
for k in range(1, SEQ + 17):  # the last call carries the digests
    dist.all_reduce(torch.full((1 << 18 if k == SEQ else 16,), 1.0 + k))
algorithm = papilio.last_report().algorithm
dist.barrier()
result = [algorithm, papilio.stats()["equivocations"]]
"""


@pytest.mark.timing
def test_the_fast_path_reports_the_digest_of_an_ordinary_round():
    """Of a small round only the reducer hears, which is the same one here. On a busy machine that
    call may never take the fast path, so only an idle one must get there."""
    environments = [{}, {}, {}, {}]
    environments[REDUCER] = {"PAPILIO_TEST_DAMAGE": f"returning:{SEQ}:to={MISLED}"}
    for _ in range(20 if TIMED else 8):
        with Cluster(4, environments=environments) as ranks:
            algorithms, counts = zip(*ranks.run(f"SEQ = {SEQ}" + THEN_SMALL), strict=True)
        if "fast_path" in algorithms:
            assert [count > 0 for count in counts] == [rank != REDUCER for rank in range(4)]
            return
    assert not TIMED, "the call never took the fast path"
