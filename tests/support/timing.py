"""Keeps wall-clock time out of the verdicts of CI, whose machine may be arbitrarily busy."""

import os
import time

# `make suite NAME=bounds` sets this, and runs the tests with the marker `timing` one at a time.
TIMED = os.environ.get("PAPILIO_TEST_TIMED", "") not in ("", "0")
# conftest.py updates this for each test, so that no limit escapes that suite.
test_is_marked = True


def check_duration(seconds, at_most):
    """Asserts an upper limit on a duration if the machine is known to be idle."""
    assert test_is_marked, "a test that limits a duration needs @pytest.mark.timing"
    if TIMED:
        assert seconds <= at_most, f"it took {seconds:.3f} s, and the limit is {at_most:.3f} s"


def pause(seconds, why):
    """Sleeps where the delay is the input of a test or the interval of a poll, as ``why`` says."""
    time.sleep(seconds)  # input: the caller names it
