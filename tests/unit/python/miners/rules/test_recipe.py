"""Which reports about an update the job accepts."""

import random

import pytest
from test_pay_rules import BATCH, LIMITS, STEPS, part_of, registry_with

from papilio._miners.rules import admission, seats
from papilio._miners.rules.messages import Claim
from papilio._miners.rules.recipe import Recipe
from papilio._miners.rules.sessions import Upload

pytestmark = pytest.mark.quick

HONEST = Recipe([(0, 0)], False, BATCH, [[BATCH] * STEPS])


def send(registry, recipe, round=0, limits=LIMITS, units=STEPS):
    """Returns why the update is refused. Otherwise it counts in the next round."""
    number = registry.seats[1000].resolved + 1
    parts = part_of(registry, 1000, units, sum(recipe.sizes))
    claim = Claim(number, len(recipe.items[0]), False, parts, recipe)
    delivery = Upload(claim, 1, "", 1.0, "", 0.0, 0.0, None).delivery()
    updates, refused = admission.admit(registry, {0: [delivery]}, limits._replace(round=round))
    admission.commit(registry, updates, round + 1, 0)
    assert registry.standings[1].admitted
    return refused.get(1000)


@pytest.mark.parametrize(
    ("merges", "is_valid"),
    [
        ([(0, 5)], True),
        ([(0, 5), (7, 9)], True),
        ([], False),
        ([(1, 5)], False),
        ([(0, 5), (0, 6)], False),
        ([(0, 5), (8, 6)], False),
        ([(0, 5), (3, 5)], False),
        ([(0, 5), (3, 4)], False),
        ([(0, 5), (3, 6), (4, 7)], False),
    ],
)
def test_an_update_merges_one_later_round_at_most(merges, is_valid):
    assert Recipe(merges).merges_once(8) == is_valid


@pytest.mark.parametrize("seed", range(20))
def test_an_update_may_be_as_stale_as_an_honest_one_and_no_more(seed):
    draw = random.Random(seed)
    registry = registry_with(1000)
    counted = [0, 0]  # the rounds of its last two updates
    for _ in range(30):
        now = counted[1] + draw.randrange(5)
        start, later = sorted(draw.randint(counted[0] - 2, now) for _ in range(2))
        merges = [(0, start), (3, later)][: 1 + (later > start)]
        is_stale = start < counted[0] or start < later < counted[1]
        if start >= 0:
            why = send(registry, HONEST._replace(merges=merges), now)
            assert why == (seats.STALE if is_stale else None)
            counted = counted if is_stale else [counted[1], now + 1]


@pytest.mark.parametrize(
    ("batch", "items", "why"),
    [
        (2, [[4] * 8], None),
        (2, [[4] * 8, [0] * 5 + [4] * 3], None),
        (2, [[4, 2] * 4], seats.UNEVEN),
        (4, [[5] * 8], seats.UNEVEN),
        (4, [[4] * 8, [1] * 8], seats.UNEVEN),
        (4, [[4] * 8] + [[4] + [0] * 7] * 5, seats.UNEVEN),
    ],
)
def test_all_steps_have_the_same_whole_batches_unless_the_data_runs_out(batch, items, why):
    recipe = HONEST._replace(batch=batch, items=items)
    assert send(registry_with(1000), recipe, units=8) == why
    assert send(registry_with(1000), recipe, limits=LIMITS._replace(end=100), units=8) is None


def test_the_last_unit_of_an_epoch_may_be_short_although_other_data_is_left():
    registry = registry_with(1000)
    registry.shares.free = [(992, 1000)]
    registry.shares.lend(1000, 8)
    registry.shares.deal_again([(0, 900)])
    recipe = HONEST._replace(items=[[4] * 7 + [1]])
    assert send(registry, recipe, limits=LIMITS._replace(end=1000), units=0) is None
