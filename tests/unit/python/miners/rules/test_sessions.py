"""A key belongs to one program at a time."""

import pytest

from papilio._miners.rules.messages import STARTS
from papilio._miners.rules.sessions import Session, Sessions

pytestmark = pytest.mark.quick


def test_a_second_machine_is_noticed_until_the_first_has_left():
    sessions = Sessions()
    sessions.all[0] = Session(1000, 1, "anna", process=5 * STARTS + 1)
    assert sessions.has_other_program(1000, 6 * STARTS + 1)
    assert not sessions.has_other_program(1000, 5 * STARTS + 2), "it has only begun anew"
    assert not sessions.has_other_program(1001, 6 * STARTS + 1), "that is its host's next rank"
    sessions.close(0, for_good=False)
    assert not sessions.has_other_program(1000, 6 * STARTS + 1)
