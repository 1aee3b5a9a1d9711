"""No timing of good and bad updates raises a miner's expected pay."""

import math
import random
import statistics

import pytest

from papilio._miners.rules.audits import Audits
from papilio._miners.rules.messages import Part
from papilio._miners.rules.seats import Delivery, Update
from papilio._miners.rules.standings import Standing


def pay_for(quotients, samples, draw):
    """Returns the pay for updates that would have these quotients in an audit."""
    audits = Audits(7, draw)
    for round, (quotient, count) in enumerate(zip(quotients, samples, strict=True)):
        delivery = Delivery(round, 20, [Part(1000, 0, count, [], [])], "", 1.0, "", 0.0, 0.0)
        audits.add(Update(0, 1, delivery, count, []), quotient, round)
        drains = math.inf if round == len(samples) - 1 else -1
        audits.advance(round, 20, {1: Standing(pending=count, streak=1)}, [1], drains)
        while segment := audits.begin():
            audits.conclude(segment.evidence, steps=0)
    return sum(verdict.samples * verdict.credit for verdict in audits.verdicts)


@pytest.mark.quick
@pytest.mark.parametrize(
    "quotients",
    [[1] * 30 + [0] * 30, [0] * 30 + [1] * 30, [1, 0, 0] * 20, [0.9] * 60, [0] * 60, [1] * 60],
)
def test_an_update_is_worth_what_its_audit_would_find(quotients):
    draw = random.Random(0)
    samples = [draw.choice((100, 1000)) for _ in quotients]
    pairs = zip(quotients, samples, strict=True)
    worth = sum(count * min(1, quotient / 0.97) ** 2 for quotient, count in pairs)
    paid = [pay_for(quotients, samples, draw) for _ in range(500)]
    assert statistics.fmean(paid) == pytest.approx(worth, rel=0.06)
    assert len(set(quotients)) > 1 or max(paid) == min(paid)
