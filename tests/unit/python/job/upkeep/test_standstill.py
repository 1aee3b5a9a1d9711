"""When a rank without progress is ended."""

import random

import pytest

from papilio._job.upkeep.hang_rules import Standing, Standstill, Verdict

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("seed", range(5))
def test_a_rank_ends_exactly_when_it_was_idle_and_outside_for_long_enough(seed):
    draw = random.Random(seed)
    standstill = Standstill()
    outside = []  # in each second since the latest progress
    ends = 0
    for _ in range(2000):
        if draw.random() < 0.05:
            standstill.on_progress()
            outside.clear()
        outside.append(draw.random() < 0.7)
        standing = Standing.OUTSIDE if outside[-1] else Standing.MEMBER
        verdict = standstill.look(1, standing, limit=10, grace=4)
        assert (verdict is Verdict.REPORT) == (len(outside) == 10)
        assert (verdict is Verdict.END) == (len(outside) > 10 and all(outside[-4:]))
        ends += verdict is Verdict.END
    assert ends


def test_an_awaited_member_ends_after_twice_the_limit():
    standstill = Standstill()
    verdicts = [standstill.look(1, Standing.AWAITED, limit=10, grace=4) for _ in range(30)]
    assert verdicts.index(Verdict.END) + 1 == 20


def test_a_suspended_machine_has_not_hung():
    standstill = Standstill()
    verdicts = {
        standstill.look(gap, Standing.OUTSIDE, limit=10, grace=10) for gap in (8 * 3600, 0.25, 0.25)
    }
    assert verdicts == {Verdict.WAIT}
