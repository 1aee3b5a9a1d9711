"""Ranks join a group with links, whatever happens to its store."""

import contextlib
import json
import os
import signal
import time

import pytest
from cluster import Cluster, Rank, Zygote, free_port, wait_until
from linked import MIB, Training

from papilio._internet.owner import Entry, Owner

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(autouse=True, scope="module")
def loaded():
    Zygote.get().load("linked")


def test_all_processes_are_replaced_and_the_store_sees_no_state(tmp_path):
    with Cluster(2, transport="tls", patience=2.0) as ranks:
        job, founder = Training(tmp_path, scatter=True), ranks[0].pid
        job.start(*ranks)
        for victim in (0, 1):  # the second successor knows no living process of the first view
            job.advance(ranks[victim], 20)
            job.kill(ranks[victim])
            ranks.restart(victim)
            job.start(ranks[victim])
            job.advance(ranks[victim])
        for rank, result in enumerate(job.finish(ranks, lost=2)):
            found = [result[key] for key in ("first", "part", "restored", "leader")]
            assert found == [founder, 100 + rank, 1000 + rank, 1 - rank]
        keys = ranks.store.list_keys()
        assert any(key.endswith("/view") for key in keys)
        assert not [k for k in keys if {"own", "start", "join", "beat"} & set(k.split("/"))]
        for rank in ranks:
            rank.call("destroy")
            rank.call("leave")
            assert rank.wait() == 0
        ranks.restart(1)
        job.start(ranks[1], scatter=False)
        assert ranks[1].wait() == 0
        wait_until(lambda: "returned too late" in "".join(ranks[1].errors))


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_an_evicted_rank_returns_and_all_exit_without_the_store(tmp_path, fault):
    with Cluster(4, store_in_rank0=True, transport="tls", patience=1.0) as ranks:
        job = Training(tmp_path)
        job.start(*ranks)
        for victim, how in ((0, fault), (3, signal.SIGSTOP)):
            job.advance(ranks[1], 5)
            job.interrupt(ranks[victim], how)
        job.advance(ranks[1], 5)
        ranks[3].signal(signal.SIGCONT)
        job.advance(ranks[3])
        assert job.finish(ranks.ranks[1:], lost=2)[2]["late"]
        began = time.monotonic()
        ranks.all("leave", ranks=[1, 2, 3])
        assert [ranks[rank].wait() for rank in (1, 2, 3)] == [0, 0, 0]
        assert time.monotonic() - began < 8  # a call to the store may take 10 s


# The first piece that arrives is torn, and the fourth waits for the members to go on.
DISTURBED = """
import itertools, pathlib, cluster
from papilio._elastic import early
calls, folder = itertools.count(), pathlib.Path({folder!r})
def call(self, donor, topic, *more, original=early.Download._call):
    count = next(calls) if topic == "pieces" else -1
    if count >= 3:
        (folder / "downloading").touch()
        cluster.wait_until((folder / "continue").exists)
    reply = original(self, donor, topic, *more)
    return reply[:-4] + b"torn" if count == 0 else reply
def run(self, own, original=early.Download.run):
    before = own.pack()
    kept = original(self, own)
    assert own.pack() == before
    (folder / "kept").write_text(str(sum(map(len, kept.values()))))
    return kept
early.Download._call, early.Download.run = call, run
"""


def test_the_constant_state_comes_early_despite_a_torn_piece_and_a_dying_donor(tmp_path):
    with Cluster(3, transport="tls", patience=2.0) as ranks:
        job = Training(tmp_path, mib=1)
        job.start(*ranks)
        job.advance(ranks[2])
        job.kill(ranks[2])
        ranks.restart(2)
        job.start(ranks[2], before=DISTURBED.format(folder=str(tmp_path)))
        wait_until((tmp_path / "downloading").exists)
        job.kill(ranks[0])
        job.advance(ranks[1], 5)
        (tmp_path / "continue").touch()
        job.advance(ranks[2])
        (late,) = job.finish(ranks.ranks[1:], lost=2)[1]["late"]
        # 4 MiB are frozen and differ, 1 MiB is frozen and equal, and half a MiB is trained.
        assert int((tmp_path / "kept").read_text()) == pytest.approx(4 * MIB, abs=100)
        assert late == pytest.approx(MIB / 2 + MIB / 4, abs=10_000)
        assert "[####################] 100% of 4.0 MiB" in "".join(ranks[2].errors)


@pytest.fixture
def invited(tmp_path, monkeypatch):
    """Starts the process of a slot in a job with 40 slots. Its ``init`` has not answered yet."""
    monkeypatch.setenv("PAPILIO_HOME", str(tmp_path / "owner"))
    ports = {slot: free_port() for slot in (0, 1, 7, 39)}
    addresses = [f"127.0.0.1:{port}" for port in ports.values()]
    entries = [Entry("", slot, 1) for slot in range(40)]
    owner = Owner("17" * 32, entries, 40, announced=addresses, local=addresses[0])

    def start(slot):
        path = tmp_path / f"{slot}.invite"
        path.touch(0o600)
        path.write_text(owner.issue(slot).text)
        variables = {"RANK": slot, "WORLD_SIZE": 40, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 0}
        variables |= {"PAPILIO_INVITATION": path, "PAPILIO_LISTEN": ports[slot]}
        variables |= {
            "PAPILIO_HOME": tmp_path / os.urandom(4).hex(),
            "PAPILIO_ANNOUNCE": "127.0.0.1",
        }
        rank = Rank(slot, os.environ | {name: str(value) for name, value in variables.items()})
        cleanup.callback(rank.end)
        rank.run("papilio._member.prepare_torch()")
        rank.send("init", options={"transport": "tls", "patience": 2.0})
        return rank

    with contextlib.ExitStack() as cleanup:
        yield start


def ready(rank):
    answer = rank.receive()
    assert answer["ok"], answer["trace"]
    return rank


CLAIMS = """
from papilio._elastic import link_discovery
contacts = link_discovery.of(papilio._groups._backend()).contacts
head = {"known": contacts.view["view"], "asks": True, "attached": True, "page": 0}
head |= {"kind": "own", "version": [99, 1], "size": 1, "at": 0, "view": None}
result = []
for topic, slot in zip(["beat", "hold", "held", "offer", "hold", "status"], [5, 1, 1, 5, 7, 7]):
    try:
        result.append(contacts.call(contacts.nearest()[0], topic, head | {"rank": slot}, b"x"))
    except OSError as error:
        result.append(str(error))
"""


def test_empty_slots_are_filled_and_the_founder_dies(tmp_path, invited):
    job = Training(tmp_path, save_every=100)
    stale = tmp_path / "disk-1" / "000090-step-7"  # from an earlier run
    stale.mkdir(parents=True)

    def enter(rank):
        job.start(rank, checkpoint=str(tmp_path / f"disk-{rank.rank}"), keep=1)
        job.advance(rank)
        return rank

    founder, first = ready(invited(0)), invited(1)
    wait_until(lambda: "has found the job" in "".join(first.errors))  # before the broadcast
    enter(founder)
    members = [enter(ready(first)), enter(ready(invited(39)))]
    job.kill(founder)
    job.advance(first)
    last = ready(invited(7))
    refusals = last.run(CLAIMS)
    assert all("does not cover rank" in text for text in refusals[:4]), refusals
    assert all(text.startswith("only ") for text in refusals[4:]), refusals
    members.append(enter(last))
    results = job.finish(members, lost=1)
    assert [(one["first"], one["restored"]) for one in results] == [(founder.pid, 0)] * 3
    assert [one["leader"] for one in results] == [0, 0, 1]
    (saved,) = stale.parent.iterdir()
    assert json.loads((saved / "papilio.json").read_text())["step"] == max(job.steps())[0]
    for rank in members:
        rank.call("leave")
    assert [rank.wait() for rank in members] == [0, 0, 0]

    # A new run resumes alone, and keeps the per-rank state of the others until they come.
    (tmp_path / "hurry").unlink()
    stale.parent.rename(tmp_path / "moved")
    founder = ready(invited(0))
    job.start(founder, checkpoint=str(tmp_path / "moved"))
    late = enter(ready(invited(39)))
    (tmp_path / "hurry").touch()
    one, other = (rank.receive()["result"] for rank in (founder, late))
    assert other["restored"] == 1039 and one["digest"] == other["digest"]
    assert all(now > before for now, before in zip(one["seen"], results[0]["seen"], strict=True))
