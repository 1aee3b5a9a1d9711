"""What takes long: many fault-free all-reduces of mixed sizes (complete, bit-identical, memory
stays flat), and a process that stands still for longer than any timer of the network."""

import math
import random
import signal

import pytest
from cluster import SOAK, Cluster, wait_until
from patience import LONG_PATIENCE
from tiers import cases
from timing import pause

from papilio.bench import hosts

MIB = 1 << 20
ROUNDS = 10_000 if SOAK else 500
LARGEST = 4 * MIB  # elements of float32: 16 MiB


def sizes(count: int, seed: int) -> list:
    """Log-uniform from 1 element to 16 MiB; both ends included."""
    chance = random.Random(seed)
    out = [int(math.exp(chance.uniform(0, math.log(LARGEST)))) for _ in range(count - 2)]
    return out + [1, LARGEST]


@pytest.mark.usefixtures("transport")
@pytest.mark.timeout(3600 if SOAK else 300)
@pytest.mark.parametrize(
    ("transport", "rounds"),
    cases([("shm", 100), ("shm", ROUNDS), ("ucx", ROUNDS)], ci=[("shm", 100)]),
    indirect=["transport"],
)
def test_mixed_sizes(rounds):
    with Cluster(4, patience=LONG_PATIENCE) as ranks:
        warm = sizes(100, seed=0) + [LARGEST] * 4
        for answer in ranks.all("many", sizes=warm, salt=1, timeout=200):
            assert answer["ok"], answer
        before = [rank.call("footprint") for rank in ranks]
        answers = ranks.all("many", sizes=sizes(rounds, seed=1), salt=1000, timeout=3000)
        for answer in answers:
            assert answer["ok"], answer
            assert answer["wrong"] == 0
            assert answer["outcomes"] == {"complete": rounds}, answer
        assert len({answer["digest"] for answer in answers}) == 1
        for rank, earlier in zip(ranks, before, strict=False):
            later = rank.call("footprint")
            assert later["resident"] - earlier["resident"] < 32 * MIB, (earlier, later)
            assert len(later["fds"]) == len(earlier["fds"])
            # On a busy machine a callback seems to block, and its pool then adds a spare thread.
            added = [
                name for tid, name in later["threads"].items() if tid not in earlier["threads"]
            ]
            assert set(added) <= {"papilio-callbk"} and len(added) <= 3, added
            assert rank.call("events")["events"] == []
            assert rank.run("result = len(papilio.blacklist())") == 0


@pytest.mark.usefixtures("transport")
def test_memory_of_a_large_all_reduce():
    """64 MiB on 4 ranks: at most 128 MiB beyond the tensor, at the peak."""
    prepare = """
import builtins
builtins.tensor = torch.ones(16 * 1024 * 1024)
dist.barrier()
"""
    reduce = """
import builtins
for _ in range(5):
    dist.all_reduce(builtins.tensor, op=dist.ReduceOp.AVG)
result = float(builtins.tensor.min())
"""
    with Cluster(4, patience=LONG_PATIENCE) as ranks:
        ranks.run(prepare)
        before = ranks.all("footprint", restart_peak=True)
        assert ranks.run(reduce) == [1.0] * 4
        for earlier, later in zip(before, ranks.all("footprint"), strict=False):
            growth = later["peak"] - earlier["resident"]
            print(f"{growth / MIB:.0f} MiB at most above the tensor")
            assert growth < 128 * MIB, f"{growth / MIB:.0f} MiB above the tensor"


STOPPED = 80  # seconds; what a kernel would wait for a host that has vanished is less


# In CI, test_own_sockets.py checks the sockets' limits instead.
@pytest.mark.nightly
@pytest.mark.parametrize("seconds", [] if hosts.unavailable() else [STOPPED])
@pytest.mark.timeout(60 + 2 * STOPPED)
def test_stopped_amid_a_large_message(seconds):
    """The other host's buffers are full, and it answers for as long as it takes."""
    net = hosts.Hosts(2)
    try:
        for host in range(2):
            net.limit(host, "1gbit")
        with Cluster(2, net=net) as ranks:
            ranks.run(f"dist.distributed_c10d._set_pg_timeout(timedelta(seconds={2 * seconds}))")
            before = net.sent(0)
            for rank in ranks:
                rank.send("allreduce", numel=16 * MIB, salt=1)  # 64 MiB
            wait_until(lambda: net.sent(0) - before > 8 * MIB, what="the middle of the transfer")
            ranks[1].signal(signal.SIGSTOP)
            pause(seconds, why="the length of the stop")
            ranks[1].signal(signal.SIGCONT)
            for rank in ranks:
                answer = rank.receive()
                assert answer["ok"] and answer["wrong"] == 0, answer

            def together():
                answers = ranks.all("allreduce", numel=1000, salt=2)
                return all(a["report"]["outcome"] == "complete" for a in answers)

            wait_until(together, what="both in one average again")
            lost = [
                e
                for rank in ranks
                for e in rank.call("events")["events"]
                if e["kind"] == "peer_lost"
            ]
            assert lost == []
    finally:
        net.close()
