"""``papilio scores``: the arithmetic, the files that it refuses, and its outputs."""

import json
import pathlib
import pickle
import re
import tracemalloc
from xml.etree import ElementTree

import pytest
from cluster import REPOSITORY
from ledgers import canonical, decision, home_report, job_of, mined, report, seen, signed

import papilio
from papilio import scores
from papilio._ledger import chain, display

STRANGER = b"s" * 32
NAME = '\x1b[2J"a"\n$\\frac{$ <b>\u202e\ud800é'
SHOWN = r'\x1b[2J"a"\n$\frac{$ <b>\u202e\ud800é'


@pytest.fixture
def run(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("PAPILIO_HOME", str(tmp_path))

    def command(lines, *flags, encoding="utf-8", trust=True):
        (tmp_path / "ledger").write_bytes("".join(lines).encode(encoding))
        status = scores.main([str(tmp_path / "ledger"), *flags, *["--trust", job_of()] * trust])
        return status, *capsys.readouterr()

    return command


def column(outcome, field):
    status, out, err = outcome
    assert status == 0, err
    return [member[field] for member in json.loads(out)["members"]]


def refusal(outcome):
    status, out, err = outcome
    assert (status, out) == (1, "")
    return err


def three_lines(samples=100):
    return signed(*[[report(0, seen(1, samples)), report(1, seen(0, 300))]] * 3)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("flags", "points"),
    [
        ("", [100, 200, 75 + 15 / 4 + 10 / 2]),
        ("--bandwidth 0 --latency 0", [100, 200, 100]),
        ("--compute 0 --bandwidth 3 --latency 1", [400, 800, 75 + 50]),
    ],
)
def test_scores_follow_the_formula(run, flags, points):
    links = [(1, 100, 4000, 20_000), (2, 200, 9000, 5000), (3, 100, 1000, 40_000)]
    members = [seen(r, n, bytes_per_second=rate, rtt_us=rtt) for r, n, rate, rtt in links]
    lines = signed([report(0, *members, seen(4, 0), seen(5, convicted="noise"))])
    expected = [point / sum(points) for point in points] + [0, 0]
    assert column(run(lines, "--json", *flags.split()), "score") == pytest.approx(expected)


def test_one_validator_of_three_changes_nothing(run):
    liar = report(0, seen(0, 9999), seen(3, 9999, convicted="spite"), seen(4, 9999))
    honest = [report(rank, seen(0), seen(3)) for rank in (1, 2)]
    assert column(run(signed([liar, *honest]), "--json"), "score") == [0.5, 0.5, 0]


def test_a_member_cannot_vouch_for_itself(run):
    outcome = run(signed([report(0, seen(0, 9999), seen(1))]), "--json")
    assert column(outcome, "id") == ["invitation 1"]


def test_every_edited_value_is_refused_even_in_the_last_line(run):
    *before, last = three_lines()
    places = [match.end() - 1 for match in re.finditer(r"\w+", last)]
    assert len(places) > 60
    for place in places:
        edited = last[:place] + "78"[last[place] == "7"] + last[place + 1 :]
        assert "line 3:" in refusal(run([*before, edited]))


@pytest.mark.parametrize(("order", "number"), [("12", 1), ("02", 2), ("021", 2), ("0122", 4)])
def test_removed_reordered_and_repeated_lines_are_refused(run, order, number):
    lines = three_lines()
    assert f"line {number}: it has window" in refusal(run(lines[int(k)] for k in order))


def test_other_changes_are_refused(run):
    first, second, _ = three_lines()
    fewer = json.loads(second)
    del fewer["reports"][1], fewer["signatures"][1]
    for text, why in [
        (canonical(fewer), "changed after rank 0 signed"),
        (canonical(fewer | {"reports": [], "signatures": []}), "was removed"),
        (three_lines(101)[1], "two ledgers were mixed"),
        (second.replace('"samples"', '"samples":9,"samples"'), "occurs twice"),
        (second.replace('"format":1', '"format":5'), "it has format 5"),
        (second.replace(":300", ":NaN"), "'samples' has an invalid value"),
        ("[" * 100_000, "JSON"),
        ("my notes", "JSON"),
    ]:
        assert re.search(f"line 2: .*{why}", refusal(run([first, text])))


def test_only_the_owners_validators_can_sign(run):
    for reports, why in [
        ([report(1, owner=STRANGER)], "has not invited"),
        ([report(1, miner=True)], "as a validator"),
        ([report(1, rank=2)], "as a validator with rank 2"),
        ([report(1, id="rank 1")], "another member's id"),
        ([report(1), report(1)], "occurs twice"),
    ]:
        assert why in refusal(run(signed(reports)))


def test_a_ledger_that_was_signed_again_under_another_owner_is_refused(run, tmp_path):
    (tmp_path / "jobs" / job_of()).mkdir(parents=True)
    assert run(three_lines(), trust=False)[0] == 0
    forged = signed([report(0, seen(1), owner=STRANGER)], owner=STRANGER)
    assert f"not for job {job_of()}" in refusal(run(forged))
    assert "has not run on this host" in refusal(run(forged, trust=False))


@pytest.mark.parametrize(("length", "zeros"), [(1, 0), (200, 0), (-2, 0), (0, 99), (200, 99)])
def test_a_last_line_that_is_cut_off_loses_nothing_before_it(run, length, zeros):
    *before, last = three_lines()
    outcome = run([*before, last[:length], "\0" * zeros], "--json")
    assert column(outcome, "samples") == [600, 200]
    assert "line 3 is cut off" in outcome[2]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("end", ["\r\n", "\r", " \n\n"])
def test_saving_it_in_an_editor_does_no_harm(run, encoding, end):
    lines = three_lines()
    saved = end.join(json.dumps(dict(reversed(json.loads(line).items()))) for line in lines)
    assert run([saved], encoding=encoding) == run(lines)


def test_names_stay_plain_text(run, tmp_path):
    lines = signed([report(0, seen(1, name=NAME))])
    outcome = run(lines, "--json")
    assert column(outcome, "name") == [NAME] and outcome[1].isascii()
    status, out, _ = run(lines, "--plot", str(tmp_path / "plot.svg"))
    assert status == 0 and out.endswith(f"  {SHOWN}\n")
    ElementTree.parse(tmp_path / "plot.svg")
    assert r"$\frac{$" in (tmp_path / "plot.svg").read_text()
    metrics = display.metrics(chain.read(tmp_path / "ledger")[0].tally.scores(), "world")
    assert f"name={json.dumps(SHOWN, ensure_ascii=False)}}} 1\n" in metrics


@pytest.mark.parametrize(
    "flags", ["--latency nan", "--compute -1", "--compute 0 --latency 0 --bandwidth 0", "--trust x"]
)
def test_invalid_options_are_refused(run, flags):
    with pytest.raises(SystemExit, match="64"):
        run(three_lines(), *flags.split())


def test_unverified_samples_of_earlier_windows_are_not_paid(run):
    later = [seen(1, unverified=0), seen(2, unverified=150), seen(3, unverified=190)]
    lines = signed([report(0, seen(1), seen(2), seen(3))], [report(0, *later, decisions=[])])
    outcome = run(lines, "--json")
    assert column(outcome, "unverified") == [0, 150, 190]
    assert column(outcome, "score") == pytest.approx([0.8, 0.2, 0])
    assert "340 samples have failed" in run(lines)[2]
    assert re.search(r"verified  pending  failed .*\n(.*\n){2}.* 10 +0 +190 ", run(lines)[1])


def audit(passed=True, error_ppm=0):
    return {"step": 1, "error_ppm": error_ppm, "passed": passed}


def balances(outcome):
    fields = ("verified", "pending", "failed")
    return list(zip(*(column(outcome, field) for field in fields), strict=True))


def test_a_member_in_the_json_output_builds_a_score(run):
    lines = signed([home_report(mined(1, 5000, verified=300, failed=4000))])
    (member,) = json.loads(run(lines, "--json")[1])["members"]
    score = papilio.Score(**member)
    assert (score.verified, score.pending, score.failed) == (300, 700, 4000)
    # Earlier versions pickled a score without these fields.
    del vars(score)["verified"], vars(score)["failed"]
    assert pickle.loads(pickle.dumps(score)) == papilio.Score(**member)


@pytest.mark.quick
def test_only_failed_samples_lower_a_score(run):
    first = home_report(*(mined(serial, verified=100, name="kept") for serial in (1, 2, 3)))
    second = home_report(mined(1, 5000), mined(2, 5000, failed=4000), mined(3, 0, trials=[audit()]))
    outcome = run(signed([first], [second]), "--json")
    assert column(outcome, "score") == [0.5, 0, 0.5]
    assert balances(outcome) == [(100, 5000, 0), (100, 1000, 4000), (100, 0, 0)]
    assert column(outcome, "unverified") == [5000, 5000, 0]
    assert (column(outcome, "audits"), column(outcome, "trials")) == ([0, 0, 0], [0, 0, 1])
    assert column(outcome, "name") == ["kept"] * 3


def test_pending_samples_earn_points_only_on_request(run):
    lines = signed([home_report(mined(1, 300), mined(2, 300, verified=100, failed=200))])
    assert column(run(lines, "--json"), "score") == [0, 1]
    outcome = run(lines, "--json", "--pending")
    assert column(outcome, "score") == [0.75, 0.25]
    assert balances(outcome) == [(0, 300, 0), (100, 0, 200)]
    assert "although no audit has verified them" in run(lines, "--pending")[2]


def test_a_sample_is_decided_once_whichever_rank_has_trained_on_it(run):
    both_ranks = home_report(mined(1, verified=150, failed=50), mined(1) | {"rank": 2})
    repeated = home_report(mined(1, 0, verified=150, failed=50))
    assert balances(run(signed([both_ranks]), "--json")) == [(150, 0, 50)]
    assert balances(run(signed([both_ranks], [repeated]), "--json")) == [(150, 0, 50)]


def test_the_audits_of_format_3_tell_failed_from_pending_samples(run):
    work = home_report(*(seen(serial, verified=0) for serial in (1, 2, 3)))
    verdicts = home_report(
        seen(1, 0, verified=80, audits=[audit()]),
        seen(2, 0, verified=81, audits=[audit(error_ppm=127_000)]),  # earned 0.9 squared
        seen(3, 0, verified=0, audits=[audit(passed=False)]),
    )
    outcome = run(signed([work], [verdicts], [work]), "--json")
    assert balances(outcome) == [(80, 120, 0), (81, 100, 19), (0, 100, 100)]


def test_a_miner_gains_nothing_by_avoiding_a_measurement(run):
    link = {"verified": 100, "rtt_us": 20_000, "bytes_per_second": 1000}
    old = home_report(seen(1, verified=100))
    new = home_report(
        mined(2, **link),
        mined(3, **link | {"rtt_us": None}),
        mined(4, **link | {"bytes_per_second": None}),
        members=[seen(5, 625, unverified=0, bytes_per_second=10**9)],
    )
    expected = [0.1, 0.1, 0.09, 0.085, 0.625]
    assert column(run(signed([old], [new]), "--json"), "score") == pytest.approx(expected)


def test_work_counts_although_one_signer_is_revoked_or_has_not_met_the_member(run):
    revoked = home_report(mined(4, verified=100), decisions=[decision("revocation", 0, 1)])
    witness = home_report(author=1, members=[seen(3, unverified=0)])
    lines = signed([revoked, witness, home_report(author=2)], [revoked])
    assert column(run(lines, "--json"), "verified") == [100, 100]


def test_the_owners_decisions_are_shown_and_honoured(run):
    def decided(*decisions, author=0):
        return [report(author, seen(1, unverified=0), decisions=decisions)]

    windows = [[report(0, seen(1, 200), seen(2, convicted="failed"), seen(3, 200))]]
    windows.append(decided(decision("pardon", 2, 1), decision("revocation", 3, 2)))
    windows.append(decided(author=3))  # a revoked validator's report does not count
    assert column(run(signed(*windows), "--json"), "score") == [0.75, 0.25, 0]
    out = run(signed(*windows))[1]
    assert "pardon of invitation 2 by the owner: 2030-01-01T00:00:01Z" in out
    assert re.search(r" pardoned\n.* revoked\n", out)
    windows.append(decided(decision("pardon", 3, 3)))
    assert column(run(signed(*windows), "--json"), "score") == pytest.approx([4 / 7, 1 / 7, 2 / 7])
    for forged in (decision("pardon", 2, 1, STRANGER), decision("pardon", 3, 1) | {"member": "x"}):
        assert "not signed by the job's owner" in refusal(run(signed(decided(forged))))


@pytest.mark.parametrize(
    ("start", "unit", "count", "why"),
    [
        ("[", "[],", 3_000_000, "JSON"),
        ('{"reports":[', "[],", 3_000_000, "more values"),
        ('{"reports":[', '"ab",', 2_000_000, "more values"),
        ('{"owner":"\U0001f600', "a", 10_000_000, "limit of 1 MiB"),
        ('{"owner":"', "a", 60_000_000, "limit of 32 MiB"),
    ],
)
def test_a_huge_line_is_refused_before_it_is_parsed(tmp_path, start, unit, count, why):
    (tmp_path / "huge").write_text(start + unit * count + "\n", encoding="utf-8")
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match=f"line 1: .*{why}"):
            chain.read(tmp_path / "huge")
        assert tracemalloc.get_traced_memory()[1] < 40 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.quick
@pytest.mark.parametrize("version", [1, 2, 3, 4])
def test_a_stored_ledger_gives_the_same_scores_as_ever(run, version):
    folder = pathlib.Path(REPOSITORY, "tests/released/ledgers")
    expected = json.loads((folder / f"format-{version}.json").read_text())
    text = (folder / f"format-{version}.jsonl").read_text()
    outcome = run(text, "--json", "--trust", *expected["jobs"])
    for field in expected["members"][0].keys() - {"ranks"}:
        assert column(outcome, field) == pytest.approx([one[field] for one in expected["members"]])


def test_a_miner_without_the_ledger_learns_where_to_get_it(tmp_path, capsys):
    assert scores.main([str(tmp_path / "ledger"), "--receipts", str(tmp_path / "receipts")]) == 69
    assert "ask the job's owner for a copy" in capsys.readouterr().err


@pytest.mark.quick
def test_receipts_show_what_a_ledger_lacks(run, tmp_path):
    folder = pathlib.Path(REPOSITORY, "tests/released/ledgers")
    lines = (folder / "format-3.jsonl").read_text().splitlines(keepends=True)
    receipts = (folder / "format-1.receipts").read_text()

    def check(lines, text, encoding="utf-8"):
        (tmp_path / "receipts").write_bytes(text.encode(encoding))
        jobs = json.loads((folder / "format-3.json").read_text())["jobs"]
        status, _, err = run(lines, "--receipts", str(tmp_path / "receipts"), "--trust", *jobs)
        return status, err

    for text, encoding in [(receipts, "utf-8-sig"), (2 * receipts.replace("\n", "\r\n"), "utf-16")]:
        status, err = check(lines, text, encoding)
        assert status == 0 and "covers its 5 receipts for 1200 samples" in err
    status, err = check(lines[:8], receipts + receipts[:40])
    assert status == 2 and "3 more receipts are newer than the ledger" in err
    for text, words in [
        ("", "has no receipt"),
        ("[1]\n", "line 1: it is not a receipt"),
        (receipts.replace('"samples":288', '"samples":289'), "line 2: it was changed"),
    ]:
        status, err = check(lines, text)
        assert status == 1 and words in err
    assert "belongs to another job" in check(three_lines(), receipts)[1]
