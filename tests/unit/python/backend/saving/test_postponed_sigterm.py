"""SIGTERM waits for the end of a step, except in the helper processes of a rank."""

import os
import signal

import pytest

from papilio._backend.saving.demand import sigterm

pytestmark = pytest.mark.quick


@pytest.fixture
def received():
    """What the script's own handler has seen."""
    numbers = []
    before = signal.signal(signal.SIGTERM, lambda number, _: numbers.append(number))
    sigterm.catch()
    yield numbers
    sigterm.release()
    signal.signal(signal.SIGTERM, before)


def test_the_handler_of_the_script_runs_once_after_the_release(received):
    sigterm.catch()
    signal.raise_signal(signal.SIGTERM)
    assert sigterm.has_come and not received
    sigterm.release()
    sigterm.release()
    assert received == [signal.SIGTERM]


def test_a_forked_helper_gets_the_signal_at_once(received):
    if (helper := os.fork()) == 0:
        signal.raise_signal(signal.SIGTERM)
        os._exit(len(received))
    assert os.waitstatus_to_exitcode(os.waitpid(helper, 0)[1]) == 1
