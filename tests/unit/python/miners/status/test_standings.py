import contextlib
import json
import math
import shutil
import sys

import ledgers
import paths
import pytest
import torch
from cluster import wait_until
from open_jobs import observation, score

from papilio._diloco.rules.round_rules import AUDITS
from papilio._diloco.rules.shares import Shares
from papilio._ledger import chain
from papilio._membership.invitations import join_code
from papilio._miners.rules.seats import LATE
from papilio._miners.status import page, snapshot, standings
from papilio._miners.status.progress import progress_of
from papilio._miners.status.publisher import Publisher
from papilio._miners.status.snapshot import Event, Point, Progress, Snapshot
from papilio._state.records import Position

pytestmark = pytest.mark.quick


def opened(folder, say=print, owner=bytes(32)):
    return contextlib.closing(Publisher(folder, owner, "founder", say))


def read(folder):
    return json.loads((folder / "status.json").read_text())


def test_the_page_follows_the_rounds_over_a_restart(tmp_path):
    anna, ben, cleo = score(1, "anna", score=0.25), score(2, "ben", score=0.75), score(3, "cleo")
    with opened(tmp_path) as first:
        first.losses.extend([torch.tensor([3.0]), 1.0, math.nan, 20.0, math.inf])
        first.publish(seen := observation(1, [anna, ben, cleo], counted=[1, 2, 3]))
        first.publish(seen)
    cleo = score(3, "cleo", score=0.0, convicted_at=5, reason="has failed")
    with opened(tmp_path) as second:
        second.publish(observation(2, [anna, ben, cleo], skipped={1: LATE, 4: AUDITS}))
    found = read(tmp_path)
    assert [
        [one[k] for k in ("name", "state", "reason", "paid_samples")] for one in found["members"]
    ] == [
        ["ben", "absent", "it is not connected", 123_000],
        ["anna", "skipped", LATE, 123_000],
        ["invitation 4", "skipped", "it had no new samples", 0],
        ["cleo", "convicted", "it has failed", 0],
    ]
    assert [tuple(one.values())[1:] for one in found["history"]] == [(1, 3, 3, 3), (2, None, 2, 0)]
    text = (tmp_path / "index.html").read_text()
    assert "6 of 7" in text and "Paused." in text
    events = [(one["name"], one["kind"]) for one in found["events"]]
    assert events[-3:] == [("founder", "restarted"), ("ben", "left"), ("cleo", "convicted")]
    assert {one.stat().st_mode & 0o777 for one in tmp_path.iterdir()} == {0o644}
    with opened(tmp_path, owner=b"\1" * 32):
        assert not read(tmp_path)["history"]


def test_the_page_shows_the_state_the_progress_and_the_ledger(tmp_path):
    entry = ledgers.mined(1, 600, verified=300, failed=100)
    entry["trials"] = [{"step": 1, "error_ppm": 0, "passed": passed} for passed in (False, True)]
    (line,) = ledgers.signed([ledgers.home_report(entry)])
    (tmp_path / "ledger").write_text(line)
    ledger, _ = chain.read(tmp_path / "ledger")
    seen = observation(1, ledger.tally.scores(), counted=[1])
    with opened(tmp_path) as publisher:
        publisher.publish(seen._replace(progress=Progress(70, None, 2, 5, 0.259), chain=ledger))
    assert (tmp_path / "published.ledger").read_text() == line
    publisher = Publisher(tmp_path, bytes(32), "founder", print)
    text = (tmp_path / "index.html").read_text()
    publisher.close()
    for part in ("Running.", "2 of 5", "25%", 'Pending">200<', 'Failed">100<', 'passed">–<'):
        assert part in text
    assert "1 of 2 trials failed" in text


def test_a_finished_job_stays_finished_until_it_trains_again(tmp_path):
    publisher = Publisher(tmp_path, bytes(32), "founder", print)
    publisher.publish(observation(1, []))
    publisher.close(finished=True)
    for number, is_finished in [(1, True), (2, False)]:
        with opened(tmp_path) as publisher:
            assert "Finished." in (tmp_path / "index.html").read_text()
            publisher.publish(observation(number, []))
        assert read(tmp_path)["finished"] == is_finished


def test_the_progress_follows_the_loop_and_counts_only_finished_work():
    shares = Shares()
    assert progress_of(Position(7), shares, None) == Progress(7)
    assert progress_of(Position(7, loops=["job.steps(9)"]), shares, None) == Progress(7, 9)
    shares.begin(epoch=1, size=10, cursor=200)
    shares.lend(1000, 30)
    position = Position(7, loops=["job.epochs(3)"])
    assert progress_of(position, shares, 795) == Progress(7, None, 2, 3, 0.25)
    endless = Position(7, loops=[f"job.epochs({sys.maxsize})"])
    assert progress_of(endless, shares, None) == Progress(7, epoch=2)


def test_a_stored_file_keeps_its_progress_and_its_pending_samples():
    folder = paths.TESTS / "released/open/status-with-progress"
    stored = snapshot.read(folder, join_code.read(read(folder)["code"]).owner)
    assert (stored.progress.epochs, stored.members[0].pending_samples) == (5, 20_048)


def test_a_stored_file_of_version_2_keeps_its_advice():
    folder = paths.TESTS / "released/open/status-2"
    stored = snapshot.read(folder, join_code.read(read(folder)["code"]).owner)
    assert "roughly 11% faster" in page.render(stored).partition("More members add little")[2]


def test_it_keeps_a_foreign_page_and_outlasts_a_faulty_disk(tmp_path):
    (tmp_path / "index.html").write_text("my site")
    with pytest.raises(FileExistsError):
        opened(tmp_path)
    folder, said = tmp_path / "status", []
    with opened(folder, said.append) as publisher:
        shutil.rmtree(folder)
        folder.touch()
        publisher.publish(observation(1, []))
        wait_until(lambda: said)
        folder.unlink()
        publisher.publish(observation(2, []))
    assert "training continues" in said[0] and len(read(folder)["history"]) == 2


def test_the_history_stays_small_and_keeps_what_is_rare():
    history = ()
    for number in range(3000):
        history = standings.extended(history, Point(number, number, 1.0, 1, 1))
    gaps = [b.time - a.time for a, b in zip(history, history[1:], strict=False)]
    assert len(history) == standings.MOST_POINTS and sum(gaps) == 2999 and max(gaps) <= 12
    events = [Event(0, 0, "convicted", "cleo"), *(Event(n, n, "joined", "x") for n in range(99))]
    assert standings.recent(events) == (events[0], *events[-20:])


@pytest.mark.parametrize("losses", [[0.0], [2.0, 2.0], [-5.0, 1e29], [1e-320, 0.0], [-1.0, -1.0]])
def test_any_loss_can_be_plotted(losses):
    history = tuple(Point(5.0, 1, loss, 0, 0) for loss in losses)
    text = page.render(Snapshot("job", history=history))
    assert text.count("<svg") == 2 and "nan" not in text
