"""Ranks keep equal ledgers through deaths, restarts and trouble with their files."""

import json
import re
import signal

import pytest
import tiers
from cluster import Cluster, wait_until
from ledgers import report, seen, signed

from papilio import scores, top
from papilio._ledger import bandwidth
from papilio._ledger.tally import Account

OPEN = """
from papilio._ledger import agreement, ledger
agreement._BATCH = 1
papilio.test_ledger = ledger.Ledger(papilio._Group.of(), f"%s")
papilio.test_ledger.on_view()
result = papilio.test_ledger.convicted()
"""
WINDOW = """
papilio.test_ledger.close_window(50, {r: 10 * (r + 1) for r in range(n)}, [], %r)
papilio.test_ledger.close()
result = [score.samples for score in papilio.test_ledger.scores()]
"""
DIE_IN = """
from papilio._ledger import agreement
agreement.%s = lambda *_, os=os: os.kill(os.getpid(), 9)
"""
LIMIT_FILES = "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (%d, -1))"


@pytest.fixture(autouse=True)
def _home(_no_foreign_settings, tmp_path, monkeypatch):
    monkeypatch.setenv("PAPILIO_HOME", str(tmp_path / "home"))


@pytest.fixture
def ranks(tmp_path):
    """Three ranks with a file each, after two windows."""
    with Cluster(3) as cluster:
        cluster.run(OPEN % (tmp_path / "{rank}"))
        window(cluster, 1)
        window(cluster, 2)
        yield cluster


def window(cluster, number, ranks=None, convicted=None):
    for samples in cluster.run(WINDOW % (convicted or {}), ranks):
        assert samples == [10 * number, 20 * number, 30 * number]


def authors(folder, *names):
    """Verifies that the files are equal and valid, and returns who has signed each line."""
    (text,) = {(folder / str(name)).read_text() for name in names}
    assert scores.main([str(folder / str(names[0]))]) == 0
    return [[one["rank"] for one in json.loads(line)["reports"]] for line in text.splitlines()]


def test_a_restarted_job_continues_a_shared_file_whose_end_was_cut_off(tmp_path):
    path = tmp_path / "shared"
    with Cluster(3) as cluster:
        cluster.run(OPEN % path)
        window(cluster, 1, convicted={2: "noise"})
        window(cluster, 2)
    path.write_bytes(path.read_bytes()[:-100])
    with Cluster(3) as cluster:
        assert cluster.run(OPEN % path) == [{"rank 2": "noise"}] * 3
        window(cluster, 2)
    assert len(authors(tmp_path, "shared")) == 2
    assert not list(tmp_path.glob("*.old*"))


@pytest.mark.parametrize(
    "place",
    tiers.cases(["Agreement.add_line", "roles.sign", "Group.broadcast"], ci=["Agreement.add_line"]),
)
def test_a_validator_dies_while_another_catches_up(ranks, tmp_path, place):
    ranks[1].run(OPEN % (tmp_path / "late"))
    ranks[0].run(DIE_IN % place)
    ranks[0].send("collective", source=WINDOW % {})
    window(ranks, 3, [1, 2])
    assert ranks[0].wait() == -signal.SIGKILL
    assert authors(tmp_path, "late", 2) == [[0, 1, 2], [0, 1, 2], [1, 2]]


def test_a_latecomers_other_ledger_is_kept_but_not_used(ranks, tmp_path):
    for count, length in enumerate([1, 9], 1):
        other = "".join(signed(*[[report(0, seen(1))]] * length))
        (tmp_path / "0").write_text(other)
        ranks[0].run(OPEN % (tmp_path / "0"))
        window(ranks, 2 + count)
        assert len(authors(tmp_path, 0, 1, 2)) == 2 + count
        assert (tmp_path / f"0.old{count}").read_text() == other


def test_lines_that_could_not_be_written_follow_later(ranks, tmp_path):
    limit = (tmp_path / "0").stat().st_size + 100
    ranks[0].run(LIMIT_FILES % limit)
    window(ranks, 3)
    window(ranks, 4)
    assert (tmp_path / "0").stat().st_size == limit
    ranks[0].run(LIMIT_FILES % -1)
    (tmp_path / "1").unlink()
    window(ranks, 5)
    assert len(authors(tmp_path, 0, 1, 2)) == 5
    wait_until(lambda: "cannot write the ledger" in "".join(ranks[0].errors))


def test_another_file_is_never_overwritten(ranks, tmp_path):
    (tmp_path / "notes").write_text("my notes")
    answer = ranks[0].call("collective", source=OPEN % (tmp_path / "notes"))
    assert "rank 0 cannot use its ledger" in answer["trace"]
    assert (tmp_path / "notes").read_text() == "my notes"


@pytest.mark.quick
def test_top_and_prometheus_show_the_scores(ranks, monkeypatch):
    metrics, job = ranks[0].run("result = papilio.prometheus(), papilio._glance.job()")
    assert 'papilio_member_samples{group="world",member="rank 2",name=""} 60\n' in metrics
    monkeypatch.setattr(top, "_PATIENCE", 30)
    text = "\n".join(top.View().lines(top.look(job)))
    assert re.search(r"scores after window 2\n(.*\n){3}rank 2 +2 +0\.\d+ +60 ", text)


def test_every_member_is_measured_by_another_machine_and_then_left_alone():
    members = dict(enumerate("aabcdde"))
    accounts = {member: Account() for member in members.values()}
    for _ in range(4):
        pairs = bandwidth.choose_pairs(members, [0, 1, 2], accounts, due=False)
        assert len({members[rank] for rank in [*pairs, *pairs.values()]}) == 2 * len(pairs)
        for sender, observer in pairs.items():
            accounts[members[sender]].rates.setdefault(members[observer], []).append(1)
    assert all(one.rates and set(one.rates) <= {"a", "b"} for one in accounts.values())
    assert not bandwidth.choose_pairs(members, [0, 1, 2], accounts, due=False)
    assert bandwidth.choose_pairs(members, [0, 1, 2], accounts, due=True)
