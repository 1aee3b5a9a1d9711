"""Whose progress counts in a round."""

import pytest

from papilio._diloco.rules import round_rules
from papilio._job.checks.judge import Judge

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("norm", "excluded"), [(200.0, []), (4000.0, [2])])
def test_a_member_is_not_excluded_for_its_speed(norm, excluded):
    def entry(steps, norm):
        return round_rules.Entry(0, steps, steps, 0, norm, 0, True, 1, False)

    judge = Judge(10.0, count=50)
    entries = {0: entry(1, 1.0), 1: entry(2, 1.5), 2: entry(200, norm)}
    length = round_rules.usual_steps(entries, every=200)
    assert list(round_rules.judge_progress(entries, judge, length).culprits) == excluded
