"""Whether a starting rank joins a job or starts one."""

import pytest

from papilio._membership.store import arrival_rules

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("changes", "action"),
    [
        ({"waited": 1e6}, "WAIT"),
        ({"all_starting": True, "member_beats": 9}, "START"),
        ({"member_beats": 1, "waited": 0.5}, "WAIT"),
        ({"member_beats": 1, "own_beats": 1}, "JOIN"),
        ({"member_beats": 1, "own_beats": 2}, "OCCUPIED"),
        ({"ended": True}, "WAIT"),
        ({"ended": True, "waited": 31}, "JOIN_ENDED"),
        ({"ended": True, "node_finished": True}, "JOIN_ENDED"),
    ],
)
def test_a_starting_rank_never_takes_silence_for_an_ended_job(changes, action):
    silence = arrival_rules.Observation(2.0, False, 0, 0, False, False)
    assert arrival_rules.decide(silence._replace(**changes)).name == action
