"""What a rank sends last, before ``destroy_process_group``, arrives whole, however far it is to the
others; and what ``papilio.peers()`` says of links whose rate is known."""

import math

import pytest
from cluster import SOAK, Cluster, wait_until
from timing import TIMED, check_duration

from bench.bed import network
from bench.bed.internet import Bed

# Each rank ends as soon as it has its own result; the others may still wait for its data.
LAST = """
rank = dist.get_rank()
tensor = torch.full(({numel},), 10.0 ** rank)
{call}
before = time.monotonic()
dist.destroy_process_group()
result = [float(tensor.min()), float(tensor.max()), time.monotonic() - before]
"""
SMALL, LARGE = 30_000, 1 << 20
REDUCE = "dist.all_reduce(tensor)"
GATHER = """
parts = [torch.empty_like(tensor) for _ in range(3)]
dist.all_gather(parts, tensor)
tensor = sum(parts)
"""
# The far rank gives a sum on to the next one, and ends; so does that one.
HANDED_ON = """
got = torch.zeros_like(tensor)
if rank > 0:
    dist.recv(got, rank - 1)
tensor += got
if rank < 2:
    dist.send(tensor, rank + 1)
tensor += 111 - (1, 11, 111)[rank]
"""
# One of two groups ends, and the other one goes on.
ONE_OF_TWO = """
other = dist.new_group()
dist.all_reduce(tensor, group=other)
dist.destroy_process_group(other)
again = torch.ones(1000)
dist.all_reduce(again)
assert float(again.sum()) == 3000
"""
# As long as the last data needs over a narrow link, and not as long as a limit.
LIMIT = 15


# None where there are no namespaces; `make suite NAME=chaos` says why.
DISTANCES = [(0.15, 0)] + [(0.02, 0), (0.05, 0), (0.0, 50)] * SOAK


@pytest.fixture(params=[] if network.unavailable() else DISTANCES, ids=str)
def far(request):
    """Three hosts; the link of the first one takes so long one way, and carries so many Mbit/s."""
    seconds, rate = request.param
    with Bed([(rate, rate, seconds * 1e3), (0, 0, 0), (0, 0, 0)], switch=True) as net:
        yield net


@pytest.mark.timing
@pytest.mark.parametrize("first", [REDUCE, HANDED_ON], ids=["all-reduce", "send"])
def test_the_last_data_is_whole(far, first):
    cases = [(first, SMALL)]
    if SOAK:
        cases = cases * 4 + [(REDUCE, LARGE), (GATHER, SMALL), (ONE_OF_TWO, SMALL)] * 2
    with Cluster(3, init=False, net=far) as ranks:
        for call, numel in cases:
            ranks.start()
            for low, high, took in ranks.run(LAST.format(numel=numel, call=call)):
                assert (low, high) == (111.0, 111.0), call
                check_duration(took, at_most=LIMIT)


SEND = "for _ in range(2):\n    dist.all_reduce(torch.ones({mib} << 18))"
PEER = """
peer = next(p for p in papilio.peers() if p.state != "self")
result = [peer.rtt, peer.goodput]
"""
# Mbit/s, seconds one way, MiB.
LINKS = [(20, 0.005, 4)] + [
    (10, 0.0005, 4),
    (10, 0.05, 4),
    (100, 0.05, 32),
    (1000, 0.0, 64),
] * SOAK
PAYLOAD = 1448 / 1514  # of a frame


@pytest.mark.parametrize("link", [] if network.unavailable() else LINKS, ids=str)
@pytest.mark.timing
def test_rate_of_a_link(link):
    rate, seconds, mib = link
    with (
        Bed([(rate, rate, seconds * 1e3), (0, 0, 0)], switch=True) as net,
        Cluster(2, init=False, net=net) as ranks,
    ):
        ranks.start()
        for _, goodput in ranks.run("dist.barrier()" + PEER):
            assert goodput == 0, "nothing was sent that would tell"

        def measured():
            ranks.run(SEND.format(mib=mib) + "\nresult = None", timeout=120)
            return all(goodput > 0 for _, goodput in ranks.run(PEER))

        # On a busy machine, some averages say nothing about the rate.
        wait_until(measured, timeout=120, what="a measured rate")
        if TIMED:
            for _, goodput in ranks.run(PEER):
                assert goodput == pytest.approx(rate / 8 * 1e6 * PAYLOAD, rel=0.2)
        # Pings come once a second, and the first ones had data in their way.
        longest = 2 * seconds * 1.2 + 0.002 if TIMED else math.inf
        wait_until(
            lambda: all(2 * seconds <= rtt <= longest for rtt, _ in ranks.run(PEER)),
            timeout=15,
            what=f"a round trip of {2 * seconds} s",
        )
