"""A restarted rank gets its first results, its backups and the state over links."""

import pytest
from cluster import Cluster, Zygote, wait_until
from linked import MIB, Training

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(autouse=True, scope="module")
def loaded():
    Zygote.get().load("linked")


def test_all_processes_are_replaced_and_the_store_sees_no_state(tmp_path):
    with Cluster(2, transport="tls", patience=60.0) as ranks:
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


# The first piece that arrives is torn, and the fourth waits for the members to go on.
DISTURBED = """
import itertools, pathlib, cluster
from papilio._job.transfer import early
calls, replies, folder = itertools.count(), itertools.count(), pathlib.Path({folder!r})
def read(contacts, donor, name, wanted, original=early.read):
    count = next(calls) if name.startswith("pieces/") else -1
    if count >= 3:
        (folder / "downloading").touch()
        cluster.wait_until((folder / "continue").exists)
    parts, reply = original(contacts, donor, name, wanted)
    return parts, reply[:-4] + b"torn" if count >= 0 and reply and next(replies) == 0 else reply
def run(self, own, original=early.Download.run):
    before = own.pack()
    kept = original(self, own)
    assert own.pack() == before
    (folder / "kept").write_text(str(sum(map(len, kept.values()))))
    return kept
early.read, early.Download.run = read, run
"""


def test_the_constant_state_comes_early_despite_a_torn_piece_and_a_dying_donor(tmp_path):
    with Cluster(3, transport="tls", patience=5.0) as ranks:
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
        assert "[####################] 100% of 4.2 MB" in "".join(ranks[2].errors)
