"""Ranks join a job whose store is lost, and a job with invitations, which has none."""

import contextlib
import json
import os
import signal
import time

import pytest
from cluster import Cluster, Rank, Zygote, wait_until
from linked import Training

from bench.bed.ports import reserved_port
from papilio._membership.invitations.owner import Entry, Owner

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(autouse=True, scope="module")
def loaded():
    Zygote.get().load("linked")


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


@pytest.fixture
def invited(tmp_path, monkeypatch):
    """Starts the process of a slot in a job with 40 slots. Its ``init`` has not answered yet."""
    monkeypatch.setenv("PAPILIO_HOME", str(tmp_path / "owner"))
    ports = {slot: reserved_port() for slot in (0, 1, 7, 39)}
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
from papilio._membership.links import link_discovery
contacts = papilio._Group.of().find(link_discovery.LinkDiscovery).contacts
head = {"known": contacts.view.number, "asks": True, "attached": True, "name": "copy"}
head |= {"kind": "own", "version": [99, 1], "size": 1, "at": 0, "view": None}
result = []
for topic, slot in zip(["beat", "hold", "held", "library", "hold", "status"], [5, 1, 1, 5, 7, 7]):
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
    kept, saved = sorted(stale.parent.iterdir())
    assert kept == stale, "the job has deleted a checkpoint that it does not continue"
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
