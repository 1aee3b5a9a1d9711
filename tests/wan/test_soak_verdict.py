"""The soak of DiLoCo notices each kind of failure."""

import math

import pytest

from bench.diloco import verdict

GOOD = {
    "members": 32,
    "counted": [32, 28, 20],
    "returns": [12, 15, 30],
    "losses": [3.0, 2.5, 2.52, 2.2],
    "restarts": 3,
}


@pytest.mark.parametrize(
    "change, missed",
    [
        ({}, []),
        ({"counted": [32, 27, 27]}, ["Members"]),
        ({"returns": [12, 15, 31]}, ["Time"]),
        ({"losses": [3.0, 2.4, 4.0, 2.2]}, ["Held-out"]),
        ({"losses": [3.0, 2.4, 2.44, 2.48]}, ["Held-out"]),
        ({"losses": [3.0, math.nan, 2.2]}, ["Held-out"]),
        ({"losses": [3.0, 3.0]}, ["Held-out"]),
        ({"restarts": 4}, ["Restarts"]),
    ],
)
def test_only_the_affected_target_is_missed(change, missed):
    assert [each.name.split()[0] for each in verdict.judge(GOOD | change) if not each.met] == missed
