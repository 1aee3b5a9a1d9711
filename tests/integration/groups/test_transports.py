"""Which transport a pair of ranks uses, and ranks that use different ones in one group."""

import os
import pathlib
import signal
import subprocess

import pytest
from cluster import Cluster, wait_until
from timing import TIMED, pause

NUMEL = 300_000
LANES = "result = [p.lane for p in papilio.peers()]"
SENT = "result = {k: v['sent'] for k, v in papilio.stats()['bytes'].items() if isinstance(v, dict)}"


def reduce(ranks, **options):
    return ranks.all("allreduce", numel=NUMEL, **options)


def test_shared_memory_within_a_host():
    with Cluster(2) as ranks:
        assert all(a["ok"] and a["wrong"] == 0 for a in reduce(ranks, salt=1))
        assert ranks.run(LANES) == [["self", "shm"], ["shm", "self"]]
        for sent in ranks.run(SENT):
            assert sent["shm"] >= NUMEL * 4 // 2, sent


def test_ucx_alone(monkeypatch):
    monkeypatch.setenv("PAPILIO_TRANSPORT", "ucx")
    with Cluster(2) as ranks:
        assert all(a["ok"] and a["wrong"] == 0 for a in reduce(ranks, salt=1))
        assert ranks[0].run(LANES)[1].startswith("ucx tcp")
        for sent in ranks.run(SENT):
            assert sent["shm"] == 0 and sent["ucx"] >= NUMEL * 4 // 2, sent


@pytest.mark.quick
@pytest.mark.parametrize("socket_threads", ["off", "on"])
def test_large_tensors_go_by_streams_and_a_kill_is_survived_there(monkeypatch, socket_threads):
    """Without checksums: nothing would hide a page that was written to while it was lent."""
    monkeypatch.setenv("PAPILIO_TRANSPORT", "ucx")
    monkeypatch.setenv("PAPILIO_INTEGRITY", "header")
    monkeypatch.setenv("PAPILIO_SOCKET_THREADS", socket_threads)
    numel = 3 << 20
    with Cluster(3) as ranks:
        for salt in range(4):
            answers = ranks.all("allreduce", numel=numel, salt=salt)
            assert all(a["ok"] and a["wrong"] == 0 for a in answers)
        for counts in ranks.run("result = papilio.stats()['bytes']"):
            assert counts["stream"]["lent"] > counts["sent"] / 2, counts
            threaded = counts["stream"]["threaded"]
            assert threaded > counts["sent"] if socket_threads == "on" else threaded == 0, counts
        ranks[1].kill()
        for answer in ranks.all("allreduce", ranks=[0, 2], numel=numel, salt=9):
            assert answer["ok"] and answer["wrong"] == 0
            assert answer["report"]["blamed"] == {"1": "dead"}


@pytest.mark.quick
def test_both_in_one_group():
    """Rank 3 has no shared memory: the others reach it over UCX and each other without."""
    own = [{}, {}, {}, {"PAPILIO_TRANSPORT": "ucx"}]
    with Cluster(4, environments=own) as ranks:
        for salt in range(5):
            assert all(a["ok"] and a["wrong"] == 0 for a in reduce(ranks, salt=salt))
        lanes = ranks.run(LANES)
        assert [lane.split()[0] for lane in lanes[0]] == ["self", "shm", "shm", "ucx"]
        assert [lane.split()[0] for lane in lanes[3]] == ["ucx", "ucx", "ucx", "self"]
        ranks[1].kill()
        for answer in ranks.all("allreduce", ranks=[0, 2, 3], numel=NUMEL, salt=9):
            assert answer["ok"] and answer["wrong"] == 0
            assert answer["report"]["blamed"] == {"1": "dead"}


def test_shared_memory_only_needs_it_everywhere():
    """One rank pauses at some point of the start, so that either may be the first to give up."""
    own = [{"PAPILIO_TRANSPORT": "shm"}, {"PAPILIO_TRANSPORT": "ucx"}]
    causes = [
        "no shared memory with it (it has none), and transport='shm'",
        "the peer has nothing but shared memory (transport='shm', or UCX did not start there)",
    ]
    named = set()
    for turn in range(64):
        if turn >= 16 and named == set(causes):
            break
        with Cluster(2, init=False, environments=own) as ranks:
            ranks.run("import papilio._C; result = None")
            for rank in ranks:
                rank.send("init")
            pause(turn % 16 * 0.01, why="the instant of the stop")
            ranks[turn % 2].signal(signal.SIGSTOP)
            pause(0.15, why="the length of the stop")
            ranks[turn % 2].signal(signal.SIGCONT)
            for answer in [rank.receive() for rank in ranks]:
                assert answer["error"] == "DistBackendError"
                assert " abandoned " not in answer["text"], "that is a consequence, no cause"
                assert "transport='shm'" in answer["text"] and "firewall" not in answer["text"]
                named |= {cause for cause in causes if cause in answer["text"]}
    assert named == set(causes)


@pytest.mark.timing
def test_nothing_stays_behind_kill_9():
    """No name in /dev/shm, and a survivor lets go of the memory that it had mapped."""
    before = set(os.listdir("/dev/shm"))

    def no_new_names():  # Unless this test runs alone, others may use that folder.
        return not TIMED or set(os.listdir("/dev/shm")) == before

    mapped = "result = open('/proc/self/maps').read().count('memfd:papilio')"
    with Cluster(3) as ranks:
        reduce(ranks, salt=1)
        for footprint in ranks.all("footprint"):
            assert footprint["shm"] == [] and "/dev/shm" not in str(footprint["fds"]), footprint
        assert no_new_names()
        assert ranks.run(mapped) == [3, 3, 3]
        ranks[1].signal(signal.SIGKILL)
        ranks[1].wait()
        ranks.all("allreduce", ranks=[0, 2], numel=NUMEL, salt=2)
        wait_until(lambda: ranks.run(mapped, ranks=[0, 2]) == [2, 2], what="the end of its memory")
    assert no_new_names()


def test_variables_for_other_users_of_ucx(monkeypatch):
    """A cluster's settings for MPI remove no transport, and stay as they are for others."""
    monkeypatch.setenv("UCX_TLS", "rc,sm,self")
    monkeypatch.setenv("UCX_NET_DEVICES", "mlx5_0:1")
    monkeypatch.setenv("UCX_TCP_TX_SEG_SIZE", "1k")
    monkeypatch.setenv("PAPILIO_TRANSPORT", "ucx")
    with Cluster(2) as ranks:
        assert all(a["ok"] and a["wrong"] == 0 for a in reduce(ranks, salt=1))
        variables = "result = sorted(v for v in os.popen('env').read().split() if v[:4] == 'UCX_')"
        for seen in ranks.run(variables):
            assert seen == [
                "UCX_NET_DEVICES=mlx5_0:1",
                "UCX_TCP_TX_SEG_SIZE=1k",
                "UCX_TLS=rc,sm,self",
            ]


def test_shared_memory_needs_no_ucx(monkeypatch):
    monkeypatch.setenv("PAPILIO_UCX_RNDV_THRESH", "much")  # so that it does not open
    with Cluster(2) as ranks:
        assert all(a["ok"] and a["wrong"] == 0 for a in reduce(ranks, salt=1))
        assert ranks.run(LANES) == [["self", "shm"], ["shm", "self"]]
    monkeypatch.setenv("PAPILIO_TRANSPORT", "ucx")
    with Cluster(1, init=False) as ranks:
        answer = ranks[0].call("init", options={})
        assert "rejects PAPILIO_UCX_RNDV_THRESH=much" in answer["text"], answer


def test_an_old_ucx_is_named(tmp_path):
    source = tmp_path / "old.c"
    source.write_text(
        "void ucp_get_version(unsigned *a, unsigned *b, unsigned *c) { *a = 1; *b = 16; *c = 3; }"
    )
    library = tmp_path / "libucp.so.0"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    program = pathlib.Path(__file__).parents[3] / "build/release/ucx_transport_test"
    said = subprocess.run(
        [program, "--talk", "1", "lo", "0", ""],
        env=os.environ | {"LD_LIBRARY_PATH": str(tmp_path)},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
    ).stdout
    assert said.startswith(f"UCX 1.16.3 ({library}) is not supported: 1.17 or a later 1.x")
