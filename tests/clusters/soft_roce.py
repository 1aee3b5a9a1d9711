"""Jobs over Soft-RoCE. test_soft_roce.py runs this file in a guest with three hosts and cards."""

import os
import pathlib
import signal
import socket
import subprocess
import sys
import threading

import pytest
from cluster import STAND_IN, Cluster, Zygote, wait_until
from timing import pause

from bench.bed import fork_server

NUMEL = 400_000
TCP = "ucx tcp/eth0"
PATIENCE = 30.0  # all ranks share one emulated processor
DOCTOR = "from papilio.doctor import facts; result = [line.text for line in facts.devices()]"
ATTACH = """
model = torch.nn.Linear(1, 1)
torch.job = papilio.attach(model, torch.optim.SGD(model.parameters()), hook=False)
"""
ADMIT = """
returned = torch.zeros(1)
while not returned:
    torch.job.rejoin() if rank == 2 else torch.job.step_boundary()
    dist.all_reduce(returned.fill_(rank == 2))
"""


def hosts(n, *extra, own_cards=True, **options):
    environments = [{"TEST_HOST": f"host{r}", "MASTER_ADDR": "10.1.0.1"} for r in range(n)]
    for rank, environment in enumerate(environments):
        if own_cards:
            environment["PAPILIO_UCX_NET_DEVICES"] = f"rxe{rank}:1"
        environment.update(extra[rank] if rank < len(extra) else {})
    return Cluster(n, environments=environments, patience=PATIENCE, **options)


def lanes(rank):
    return rank.run("result = [peer.lane for peer in papilio.peers() if peer.lane != 'self']")


def await_rdma(ranks):
    for rank in ranks:
        wait_until(
            lambda rank=rank: all(lane.startswith("ucx rc_verbs/rxe") for lane in lanes(rank)),
            what=f"RDMA on rank {rank.rank}",
        )


def warnings(rank):
    return [line for line in rank.errors if "instead of RDMA" in line]


def received(*interfaces):
    """Returns the kernel's count of the bytes that these bridge ports have received."""
    files = (pathlib.Path(f"/sys/class/net/{name}/statistics/rx_bytes") for name in interfaces)
    return sum(int(file.read_text()) for file in files)


def pinned_mib(rank):
    status = pathlib.Path(f"/proc/{rank.pid}/status").read_text()
    return int(status.split("VmPin:")[1].split()[0]) >> 10


def reduce(ranks, salt, members=None):
    answers = ranks.all("allreduce", ranks=members, numel=NUMEL, salt=salt)
    for answer in answers:
        assert answer["ok"] and answer["wrong"] == 0, answer
        assert members or answer["report"]["outcome"] == "complete", answer
    assert len({answer["crc"] for answer in answers}) == 1
    return answers


def require_verbs(action):
    """Rank 0's data crosses the fabric and not the LAN. A pause of the emulator looks like a stall
    and moves data to TCP for a moment, so the action may be repeated."""

    def only_fabric():
        fabric, lan = received("port0"), received("lan0")
        action()
        fabric, lan = received("port0") - fabric, received("lan0") - lan
        print(f"rank 0 sent {fabric} bytes over the fabric and {lan} over the LAN")
        return fabric >= 4 * NUMEL and lan < fabric / 20

    wait_until(only_fabric, 60, "an all-reduce over verbs")


def plug(connected):
    """Connects card 1 or drops its packets. Its port stays active."""
    change = ["master", "fabric"] if connected else ["nomaster"]
    subprocess.run(["ip", "link", "set", "port1", *change], check=True)


@pytest.fixture(autouse=True)
def _whole_fabric():
    plug(True)


def test_rdma_needs_no_setting():
    with hosts(2, own_cards=False) as ranks:
        await_rdma(ranks)
        reduce(ranks, 1)
        assert min(ranks.run("result = papilio.stats()['bytes']['rdma']['sent']")) > 0
        report = "\n".join(ranks[0].run(DOCTOR))
        assert "RDMA rxe2:1: ACTIVE" in report and "a test message took rc_verbs/rxe" in report
        assert 0 < pinned_mib(ranks[0]) < 3 * 128
        assert all(answer["ok"] for answer in ranks.all("destroy"))
        assert not any(map(warnings, ranks))


def test_a_stopped_rank_returns_to_rdma():
    with hosts(2) as ranks:
        await_rdma(ranks)
        ranks[1].signal(signal.SIGSTOP)
        before = received("lan0")
        for rank in ranks:
            rank.send("allreduce", numel=NUMEL, salt=1)
        wait_until(lambda: received("lan0") > before + 30_000, what="repeats over TCP")
        ranks[1].signal(signal.SIGCONT)
        for answer in [rank.receive() for rank in ranks]:
            assert answer["wrong"] == 0 and answer["report"]["outcome"] == "complete", answer
        require_verbs(lambda: reduce(ranks, 2))
        assert not any(map(warnings, ranks))


def test_a_job_outlives_its_fabric():
    exchange = f"""
out = torch.empty({NUMEL})
sent = dist.isend(oracle.tensor(rank, 5, {NUMEL}), 1 - rank)
dist.recv(out, 1 - rank)
sent.wait()
result = torch.equal(out, oracle.tensor(1 - rank, 5, {NUMEL}))
"""
    # Unlike a physical card, Soft-RoCE takes UCX's default of 7 retries to mean no limit.
    retries = {"PAPILIO_UCX_RC_RETRY_COUNT": "6", "PAPILIO_UCX_RC_TIMEOUT": "2s"}
    with hosts(2, retries, retries) as ranks:
        await_rdma(ranks)
        plug(False)
        assert ranks.run(exchange) == [True, True]  # the engine never repeats these messages
        assert lanes(ranks[0]) == [TCP]
        plug(True)
        await_rdma(ranks)
        require_verbs(lambda: reduce(ranks, 1))
        plug(False)
        reduce(ranks, 2)
        (line,) = wait_until(lambda: warnings(ranks[0]), 60, "a warning")
        assert "to reach rank 1 on" in line and "the RDMA connection" in line
        errors = pathlib.Path("/sys/class/infiniband/rxe0/ports/1/hw_counters/retry_exceeded_err")
        wait_until(lambda: int(errors.read_text()), 60, "the card's last retry")
        reduce(ranks, 3)
        assert all(answer["ok"] for answer in ranks.all("destroy"))


def test_a_job_starts_on_a_fabric_that_does_not_connect():
    plug(False)
    with hosts(2) as ranks:
        reduce(ranks, 1)
        clocks = "result = [time.process_time(), time.monotonic()]"
        cpu, start = ranks[0].run(clocks)
        (line,) = wait_until(lambda: warnings(ranks[0]), 60, "a warning")
        assert "the RDMA connection" in line and lanes(ranks[0]) == [TCP]
        cpu_after, end = ranks[0].run(clocks)
        print(line, cpu_after - cpu, end - start)
        assert cpu_after - cpu < 0.3 + (end - start) / 4, "it must not spin meanwhile"
        assert all(answer["ok"] for answer in ranks.all("destroy"))


def test_each_rank_says_why_it_uses_tcp():
    pypi = {"RAPIDS_LIBUCX_PREFER_SYSTEM_LIBRARY": "false"}
    with hosts(3, {}, pypi, init=False) as ranks:
        ranks[2].run(
            "import ctypes, resource\n"
            "resource.setrlimit(resource.RLIMIT_MEMLOCK, (1 << 16, 1 << 16))\n"
            "header, no_capabilities = (ctypes.c_int * 2)(0x20080522), (ctypes.c_int * 6)()\n"
            "assert ctypes.CDLL(None).capset(header, no_capabilities) == 0"
        )
        ranks.start()
        reduce(ranks, 1)
        for rank, why in zip(ranks, ("offers no RDMA card", "no verbs", "memlock"), strict=True):
            (line,) = warnings(rank)
            assert why in line and lanes(rank) == [TCP, TCP]


def average_on_gpu():
    import oracle
    import torch
    import torch.distributed as dist

    import papilio

    tensor = oracle.tensor(dist.get_rank(), 1, NUMEL).cuda()
    dist.all_reduce(tensor)
    assert torch.equal(tensor.cpu(), oracle.tensor(0, 1, NUMEL) + oracle.tensor(1, 1, NUMEL))
    return papilio.last_report().algorithm


def await_kernels(ranks):
    """Returns the line in which rank 0 names its route."""

    def has_started():
        pause(5, why="leaves the emulated processor to the compiler")
        return ranks.apply(average_on_gpu, timeout=120) == ["gpu_butterfly"] * 2

    wait_until(has_started, 400, "the kernels and the connections")
    (line,) = [line for line in ranks[0].errors if "cross the network" in line]
    print(line)
    return line


def limit_lan(rate):
    for port in ("lan0", "lan1"):
        change = ["replace", "dev", port, "root", "tbf", "rate", rate, "burst", "64k"]
        arguments = [*change, "latency", "1s"] if rate else ["delete", "dev", port, "root"]
        subprocess.run(["tc", "qdisc", *arguments], check=True)


def test_gpu_slices_choose_pinned_rdma_by_themselves():
    """The LAN is slower than the fabric, as in a cluster. The cards cannot access a GPU."""
    on_gpu = {"DEVICE_UNDER_TEST": "stand-in", "LD_PRELOAD": STAND_IN}
    limit_lan("40mbit")
    try:
        with hosts(2, on_gpu, on_gpu, init=False) as ranks:
            options = f"pg_options=papilio.Options(patience={2 * PATIENCE})"
            ranks.run(f"dist.init_process_group('papilio', {options})", timeout=400)
            line = await_kernels(ranks)
            assert "by pinned RDMA; not by GPU-direct (its trial" in line
            require_verbs(lambda: ranks.apply(average_on_gpu, timeout=120))
            for calls in ranks.run("result = papilio.stats()['gpu']['calls']"):
                assert calls["rdma"] >= 2 and calls["tcp"] == 0, calls
    finally:
        limit_lan("")


def test_gpu_slices_say_that_a_ucx_without_verbs_keeps_them_on_tcp():
    on_gpu = {"DEVICE_UNDER_TEST": "stand-in", "RAPIDS_LIBUCX_PREFER_SYSTEM_LIBRARY": "false"}
    with hosts(2, on_gpu, on_gpu) as ranks:
        line = await_kernels(ranks)
        assert "by pinned TCP" in line and "has no verbs support; install" in line


def test_a_rank_is_killed_during_an_all_reduce_and_replaced():
    Zygote.get().load("torch._dynamo")  # optimizers need it
    with hosts(3) as ranks:
        ranks.run(ATTACH)
        await_rdma(ranks)
        require_verbs(lambda: reduce(ranks, 1))
        before = received("port2")
        for rank in ranks:
            rank.send("allreduce", numel=8 * NUMEL, salt=2)
        wait_until(lambda: received("port2") > before + 4 * NUMEL, 60, "the victim's data")
        ranks[2].kill()
        first, second = ranks[0].receive(), ranks[1].receive()
        for answer in (first, second):
            assert answer["ok"] and answer["wrong"] == 0, answer
            assert answer["report"]["blamed"] == {"2": "dead"}
        assert first["crc"] == second["crc"]
        require_verbs(lambda: reduce(ranks, 3, [0, 1]))
        ranks.restart(2)
        ranks[2].run(ATTACH)
        ranks.run(ADMIT, timeout=120)
        await_rdma(ranks)
        require_verbs(lambda: reduce(ranks, 4))
        assert 0 < pinned_mib(ranks[0]) < 128  # the memlock limit that one port requires
        assert not any(map(warnings, ranks))


def test_survivors_close_the_endpoints_of_one_dead_peer_after_another():
    with hosts(3) as ranks:
        await_rdma(ranks)
        reduce(ranks, 1)
        for victim in (2, 1):
            port = f"port{victim}"
            enough = received(port) + 3 * NUMEL
            for rank in range(victim + 1):
                ranks[rank].send("allreduce", numel=6 * NUMEL, salt=2)
            wait_until(lambda port=port, enough=enough: received(port) > enough, 60)
            ranks[victim].kill()
            for answer in [ranks[rank].receive() for rank in range(victim)]:
                assert answer["wrong"] == 0 and answer["report"]["blamed"][str(victim)] == "dead"


class ForkedZygote(Zygote):
    """Shares this process's import of torch, which is slow under emulation."""

    def __init__(self):
        import worker  # noqa: F401

        self._lock = threading.Lock()
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if os.fork() == 0:
            self._socket.close()
            fork_server.serve_and_run(theirs)
            os._exit(0)


if __name__ == "__main__":
    Zygote._instances[False] = ForkedZygote()
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    sys.exit(pytest.main([__file__, "-sv", "--color=no", "--tb=short", *sys.argv[1:]]))
