"""Ranks keep equal ledgers through deaths, restarts and trouble with their files."""

import json
import re
import signal

import pytest
import tiers
from cluster import Cluster, wait_until
from ledgers import report, seen, signed

from papilio import scores, top
from papilio._ledger import bandwidth, rules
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
MINED = """
from papilio._ledger.ledger import MinerEntry
entries = [MinerEntry(7 + home, 1000 + home, "anna", home, 10, 5, failed=2) for home in range(n)]
assert not papilio.test_ledger.close_window(50, dict.fromkeys(range(n), 10), [], {}, {}, entries)
balances = [[serial, *balance[2:]] for serial, balance in papilio.test_ledger.balances().items()]
result = sorted(balances), [[score.samples, score.reason] for score in papilio.test_ledger.scores()]
"""
LIE = """
agreement = papilio.test_ledger._agreement
def add_line(attempt, report, agreement=agreement):
    if report:
        members, miners = report["members"], report["miners"]
        %s
    return type(agreement).add_line(agreement, attempt, report)
agreement.add_line = add_line
"""
LIES = [
    "miners.append(miners[0] | {'id': 'invitation 99'})",
    "miners.clear()",
    "del miners[0]['failed']",
    "miners[0]['verified'] += 1",
    "miners[0]['convicted'] = 'spite'",
    "miners[0]['rtt_us'] = 1",
    "members.append(members[0] | {'id': 'invitation 99', 'rank': 99})",
    "members[0]['id'] = 'invitation 99'",
    "members[0]['samples'] = 0",
    "members.clear()",
    "report['step'] = 7",
    "report = None",
    "attempt = attempt._replace(expected=attempt.expected._replace(step=7))",  # rejects the others
]
SIGN_ALONE = """
import json
from papilio._backend.group import roles
from papilio._ledger import lines
chain = papilio.test_ledger.chain
last = json.loads(chain.text(-1))
line = lines.draft(last["owner"], len(chain) + 1, chain.head, last["reports"][:1])
line["signatures"] = [roles.sign(papilio._Group.of(), lines.statement(line)).hex()]
chain.append(lines.parse(lines.encode(line)))
result = len(chain)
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


@pytest.mark.parametrize(("size", "liar"), [(3, 0), (2, 1)])
def test_a_false_report_is_dropped_and_its_miners_are_paid_in_the_same_line(tmp_path, size, liar):
    honest = [rank for rank in range(size) if rank != liar]
    with Cluster(size) as cluster:
        cluster.run(OPEN % (tmp_path / "{rank}"))
        for count, lie in enumerate(LIES, 1):
            cluster[liar].run(LIE % lie)
            expected = [[7 + home, 3 * count, 5 * count, 2 * count] for home in range(size)]
            observed = size if len(honest) > 1 else 1
            for balances, accounts in cluster.run(MINED):
                assert balances == expected, lie
                assert accounts == [[10 * count, ""]] * (size + observed), lie
        warnings = f"(?s)does not sign the report of rank {liar}.*2 entries of miners instead of 1"
        wait_until(lambda: re.search(warnings, "".join(cluster[honest[0]].errors)))
    assert authors(tmp_path, *range(size)) == [honest] * len(LIES)


def test_validators_that_count_differently_sign_the_median(ranks, tmp_path):
    source = WINDOW.replace("10 * (r + 1)", "10 * (r + 1) + [900, 0, -3][rank]")
    assert ranks.run(source % {}) == [[30, 60, 90]] * 3
    assert authors(tmp_path, 0, 1, 2) == [[0, 1, 2]] * 3


def test_a_line_that_one_validator_has_signed_in_secret_is_not_adopted(ranks, tmp_path):
    assert ranks[0].run(SIGN_ALONE) == 3
    window(ranks, 3)
    assert authors(tmp_path, 0, 1, 2) == [[0, 1, 2]] * 3


def test_an_invitation_has_one_vote_and_a_line_is_written_without_a_majority():
    approvals = dict.fromkeys([0, 1, 2], {0, 1, 2}) | dict.fromkeys([3, 4], {3, 4})
    assert rules.next_authors(dict(enumerate("aaabc")), approvals, []) == [3, 4]
    assert rules.next_authors(dict(enumerate("abc")), {0: {0}, 1: {1}, 2: {2}}, []) == [0]
    assert rules.next_authors({0: "a"}, {0: {0}}, []) == []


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
    metrics, job = ranks[0].run("result = papilio.prometheus(), papilio._snapshot.job()")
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
