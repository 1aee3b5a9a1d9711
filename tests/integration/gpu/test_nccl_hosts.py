"""Two emulated hosts. NCCL sums within each, and each rank brings a slice of that to the network.

Every round is judged by the oracle.
"""

import signal
import time

import pytest
import tiers
from cluster import wait_until
from device_paths import require_path
from device_ranks import (
    LIMIT,
    MISMATCH_LIMITS,
    NAMES,
    SHORT_LIMITS,
    USE_UP_FIRST_RESULTS,
    OnGpus,
    contributors,
    options_for,
    paths,
    require_one_wait,
)
from timing import check_duration

BACKENDS = {"auto": "host_backend", "off": "hierarchical"}
# Encrypted slices cross the network in an ordinary round. test_slice_faults.py covers the others.
RELAYED = "encryption='on'"


def test_exact_sums_a_late_rank_ddp_and_a_kill(two_hosts):
    with OnGpus(4, SHORT_LIMITS, net=two_hosts) as ranks:
        require_path(ranks, "host_backend")
        assert not any("this host failed" in line for rank in ranks for line in rank.errors)


def test_a_host_with_one_gpu_gets_the_same_bits(two_hosts):
    source = """
x = torch.randn(100_003, generator=torch.Generator().manual_seed(rank))
x[::2] = -0.0
dist.all_reduce(x := x.cuda())
result = [hash(x.cpu().numpy().tobytes()), papilio.last_report().algorithm]
"""
    with OnGpus(3, net=two_hosts) as ranks:
        ranks.reach("host_backend")
        digests, used = zip(*ranks.run(NAMES + source), strict=True)
    assert len(set(digests)) == 1 and set(used) == {"host_backend"}


@pytest.mark.parametrize("backend", BACKENDS)
def test_weights_count_and_a_dropped_nan_does_not(two_hosts, backend):
    options = f"host_backend={backend!r}, nonfinite='drop', weight=3.0 if rank == 1 else 1.0"
    with OnGpus(4, options, net=two_hosts) as ranks:
        ranks.reach(BACKENDS[backend])
        assert paths(ranks.reduced("1, weights=[1, 3, 1, 1]")) == {BACKENDS[backend]}
        for answer in ranks.reduced("2, spoil=rank == 1, weights=[1, 3, 1, 1]"):
            # Only the chunk with the NaN omits the rank.
            assert contributors(answer["report"]) == {(0, 2, 3), (0, 1, 2, 3)}, answer["report"]
            assert answer["report"]["blamed"] == {"1": "nonfinite"}


def test_a_codec_compresses_the_slices(two_hosts):
    source = """
result = []
for numel in (20_000, 300_001):
    x = oracle.tensor(rank, 1, numel).cuda()
    dist.all_reduce(x)
    exact = sum(oracle.tensor(r, 1, numel) for r in range(n))
    assert (x.cpu() - exact).abs().max() < 4 and papilio.last_report().algorithm == "host_backend"
    result.append(hash(x.cpu().numpy().tobytes()))
"""
    with OnGpus(4, "codec='int8'", net=two_hosts) as ranks:
        ranks.run(USE_UP_FIRST_RESULTS)
        used = "dist.all_reduce(torch.ones(1 << 17).cuda()); result = papilio.last_report()"
        wait_until(lambda: set(ranks.run(used + ".algorithm")) == {"host_backend"})
        results = ranks.run(NAMES + source)
    assert results == [results[0]] * 4


def test_another_model_never_counts_in_its_hosts_sum(two_hosts):
    source = """
try:
    result = [reduced(salt) for salt in range(3)]
except papilio.SchemaMismatch as error:
    result = str(error)
"""
    options = f"{MISMATCH_LIMITS}, fingerprint='another' if rank == 1 else 'one'"
    with OnGpus(4, options, net=two_hosts) as ranks:
        answers = ranks.run(NAMES + source, timeout=LIMIT)
    assert isinstance(answers.pop(1), str)
    for answer in (answer for own in answers for answer in own):
        assert answer["wrong"] == 0 and contributors(answer["report"]) == {(0, 2, 3)}, answer


@pytest.mark.timing
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_a_dead_or_frozen_rank_costs_itself_and_no_host(two_hosts, how):
    with OnGpus(4, options_for(how), net=two_hosts) as ranks:
        ranks.reach("host_backend")
        ranks[1].signal(how)
        begin = time.monotonic()
        for salt in range(2, 8):
            answers = ranks.reduced(str(salt), ranks=[0, 2, 3])
            assert all(contributors(answer["report"]) == {(0, 2, 3)} for answer in answers)
        check_duration(time.monotonic() - begin, at_most=10.0)
        require_one_wait(ranks, [0, 2, 3], how)
        ranks.reach("host_backend", [0, 2, 3])


@pytest.mark.parametrize("victims", tiers.cases([[1], [1, 2], [1, 2, 3]], ci=[[1, 2]]))
def test_slices_that_are_lost_in_the_round_are_made_up_for(two_hosts, victims):
    """The victims die when the first bytes of the round reach them, with most slices unsent."""
    source = f"""
def die_in_the_round(before=papilio.stats()["bytes"]["received"]):
    while papilio.stats()["bytes"]["received"] < before + 100_000: pass
    os.kill(os.getpid(), 9)
if rank in {victims}: threading.Thread(target=die_in_the_round).start()
result = reduced(2, 1 << 21), [one.outcome for one in papilio.reports(last=2)]
"""
    alive = tuple(rank for rank in range(4) if rank not in victims)
    with OnGpus(4, RELAYED, net=two_hosts) as ranks:
        ranks.reach("host_backend")
        for host in range(2):
            two_hosts.limit(host, "40mbit")
        for victim in victims:
            ranks[victim].send("collective", source=NAMES + source)
        answers, outcomes = zip(*ranks.run(NAMES + source, alive), strict=True)
    assert len({answer["crc"] for answer in answers}) == 1
    assert all("complete" not in both for both in outcomes), "the round was not repeated"
    for answer in answers:
        assert answer["wrong"] == 0 and contributors(answer["report"]) == {alive}


@pytest.mark.stand_in
@pytest.mark.parametrize("fault", tiers.cases(["hang", "kill"], ci=["hang"]))
def test_a_result_that_nccl_fails_to_gather_comes_from_the_host(two_hosts, fault):
    with OnGpus(4, f"{SHORT_LIMITS}, {RELAYED}", net=two_hosts) as ranks:
        ranks.reach("host_backend")
        ranks.run(f"import stand_in; stand_in.spoil_nccl(['silent', '{fault}'][rank], 1)", [0, 1])
        if fault == "kill":
            ranks[1].send("collective", source=NAMES + "reduced(1)")
        answers = ranks.reduced("1", [0, 2, 3] if fault == "kill" else None)
        assert ranks.counts("nccl_faults", [0]) == [1]
    assert all(answer["report"]["outcome"] == "complete" for answer in answers)
    assert len({answer["crc"] for answer in answers}) == 1
