"""PAPILIO_TRACE: what real ranks did around a kill is done again by the replay program, event by
event with the same answers."""

import os
import re
import subprocess

import pytest
from cluster import REPOSITORY, Cluster

REPLAY = os.path.join(REPOSITORY, "build", "release", "papilio_replay")
NUMEL = 4 * 1024 * 1024  # 16 MiB: the victim is hit while its data is on the way


def replay(path, *flags) -> str:
    """The story, from a trace that this build answers as the rank did."""
    done = subprocess.run([REPLAY, str(path), *flags], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr
    assert "all answered as in the real run" in done.stdout
    return done.stdout


@pytest.mark.quick
@pytest.mark.timeout(120)
@pytest.mark.parametrize("hierarchy", ["off", "auto"])
def test_traces_around_a_kill_are_answered_alike(tmp_path, hierarchy):
    environment = {"PAPILIO_TRACE": str(tmp_path / "trace.%r")}
    others = [0, 1, 3]
    with Cluster(4, environment=environment, hierarchy=hierarchy, patience=60.0) as ranks:
        assert all(a["wrong"] == 0 for a in ranks.all("allreduce", numel=NUMEL, salt=1))
        for rank in ranks:
            rank.send("allreduce", numel=NUMEL, salt=2, announce=True)
        for rank in ranks:
            assert rank.receive() == {"announce": True}
        ranks[2].kill()
        for rank in others:
            assert ranks[rank].receive() == {"returned": True}
            assert ranks[rank].receive()["wrong"] == 0
        assert all(a["ok"] for a in ranks.all("destroy", ranks=others))
    for rank in others:
        path = tmp_path / f"trace.{rank}"
        story = replay(path)
        assert "hears that rank 2 is gone (dead)" in story, story
        assert "the engine was shut down" in story, story
    assert "the process was killed, or still runs" in replay(tmp_path / "trace.2")


@pytest.mark.timeout(60)
@pytest.mark.parametrize(("last", "kib"), [("auto", 256), ("ucx", 252)])
def test_one_rank_without_shared_memory_has_all_cut_for_packets(tmp_path, last, kib):
    own = [
        {"PAPILIO_TRACE": str(tmp_path / "trace.%r"), "PAPILIO_TRANSPORT": lane}
        for lane in ("auto", "auto", "auto", last)
    ]
    with Cluster(4, environments=own, patience=60.0) as ranks:
        assert all(a["wrong"] == 0 for a in ranks.all("allreduce", numel=NUMEL, salt=1))
        assert all(a["ok"] for a in ranks.all("destroy"))
    for rank in range(4):
        chunks = re.findall(r" chunk (\d+)", replay(tmp_path / f"trace.{rank}", "--all"))
        assert len(set(chunks)) == 4 * -(-4096 // kib)
