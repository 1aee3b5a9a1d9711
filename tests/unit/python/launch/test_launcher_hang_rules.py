"""When the launcher kills a rank as hung, and which of its waits follow progress."""

import pytest

from papilio._launch import clock
from papilio._launch.hang_rules import Others, Sample, Watch

pytestmark = pytest.mark.quick

WAITING = Others(are_waiting=True)
STOPPED = {"beats": 0, "is_stopped": True}


@pytest.mark.parametrize(
    ("rank", "hang_timeout", "fields", "others", "killed_after"),
    [
        (1, None, {"limit": 50, "beats": 0}, Others(are_silent=True), 50),
        (1, None, {"limit": 50} | STOPPED, Others(), 50),
        (1, None, {"limit": 50} | STOPPED, Others(are_silent=True), None),
        (0, None, {"limit": float("inf")} | STOPPED, Others(have_ended=True), 1800),
        (1, 10, {"limit": 50}, WAITING, None),
        (1, None, {}, WAITING, 585),
        (1, 10, {}, WAITING, 10),
        (1, 10, {"has_worked": True}, WAITING, 585),
        (1, 10, {"is_in_collective": True}, WAITING, None),
        (1, 10, {}, Others(), None),
        (1, None, {"beats": 0}, Others(are_silent=True), None),
        (1, None, {}, Others(have_ended=True), 585),
        (0, 10, {"has_worked": True}, WAITING, None),
        (0, None, {"has_worked": True}, WAITING._replace(have_failed=True), 600),
        (0, None, {"beats": 0}, Others(have_ended=True), None),
        (0, None, STOPPED, Others(have_ended=True), 585),
        (0, 10, {}, Others(have_ended=True), 10),
    ],
)
def test_when_a_rank_is_killed(rank, hang_timeout, fields, others, killed_after):
    watch = Watch(rank, hang_timeout, watches_scripts=True)

    def is_killed(second):
        sample = Sample(second, 0.0, 600.0, 7, False, False, False)._replace(**fields)
        return watch.look(1.0, sample, others)

    assert next(filter(is_killed, range(2000)), None) == killed_after


def test_the_clock_skips_a_suspension(monkeypatch):
    before = clock.now()
    monkeypatch.setattr(clock, "_read_at", clock._read_at - 3600)
    assert clock.now() - before < 10
