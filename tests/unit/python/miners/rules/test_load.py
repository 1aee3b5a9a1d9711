"""When a validator is full, and what an audit costs it."""

import pytest

from papilio._miners.rules import audits
from papilio._miners.rules.sessions import Load

pytestmark = pytest.mark.quick
SIZE = 1000


@pytest.mark.parametrize("first", [1, 3, 40])
def test_slow_miners_never_fill_a_validator_whose_link_has_room(first):
    load = Load()
    assert not any(load.seconds([0.001] * count, SIZE) for count in range(first, 200))


def test_a_shared_link_fills_a_validator_until_its_miners_leave():
    load = Load()
    seconds = {n: load.seconds([min(10, 100 / n)] * n, SIZE) for n in range(1, 41)}
    assert seconds[10] == 0 and seconds[40] == pytest.approx(400, rel=0.1)
    assert load.seconds([10] * 10, SIZE) == load.seconds([], SIZE) == 0


def test_the_fast_miners_of_earlier_rounds_show_that_the_link_has_room():
    load = Load()
    load.seconds([1000], SIZE)
    assert load.seconds([0.001] * 5, SIZE) == 5


@pytest.mark.parametrize(("seconds", "steps"), [(31, 30), (62, 60), (10**4, 120)])
def test_an_audit_is_charged_for_the_time_beside_its_steps(seconds, steps):
    assert audits.cost(30, 30, seconds) == steps
