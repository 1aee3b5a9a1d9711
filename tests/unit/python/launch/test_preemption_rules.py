"""Whether SIGTERM waits for a script's next checkpoint."""

import math

import pytest

from papilio._launch.preemption import Notice

pytestmark = pytest.mark.quick

CHECKPOINTS = {"unknown": -math.inf, "overdue": 50, "near": 105, "later": 125, "far": 200}


def awaited(notice):
    return [name for name, time in CHECKPOINTS.items() if notice.is_worth_waiting(time, False)]


def test_a_script_with_a_handler_waits_only_for_a_checkpoint_that_is_near():
    notice = Notice(received=100, grace=30, is_handled=True)
    assert awaited(notice) == ["near"]
    assert [notice.has_expired(now) for now in (109, 110)] == [False, True]


def test_any_other_script_waits_unless_its_checkpoint_is_far():
    notice = Notice(received=100, grace=30, is_handled=False)
    assert awaited(notice) == ["unknown", "overdue", "near", "later"]
    assert notice.is_worth_waiting(200, is_saving=True) and not notice.has_expired(200)
