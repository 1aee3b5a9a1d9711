"""No timing of good and bad updates raises a miner's expected pay."""

import random
import statistics

import pytest

from papilio._miners.rules.audits import Audits, Finding
from papilio._miners.rules.messages import Part
from papilio._miners.rules.seats import Delivery, Update
from papilio._miners.rules.standings import Outcome, Standing


def pay_for(honest, samples, draw):
    """Returns the pay for updates of which only the honest ones would pass an audit."""
    audits = Audits(80, draw)
    for round, (passes, count) in enumerate(zip(honest, samples, strict=True)):
        delivery = Delivery(round, 20, [Part(1000, 0, count, [], [])], "", 1.0, "", 0.0, 0.0)
        audits.add(Update(0, 1, delivery, count, []), passes, round)
        audits.on_own_steps(20)
        audits.advance(
            round, {1: Standing(pending=count, streak=1)}, [1], round == len(samples) - 1
        )
        while segment := audits.begin():
            audits.conclude(Finding(bool(segment.evidence), 1.0, 0.9, steps=30))
    return sum(verdict.samples for verdict in audits.verdicts if verdict.outcome == Outcome.PASSED)


@pytest.mark.quick
@pytest.mark.parametrize(
    "honest",
    [[1] * 30 + [0] * 30, [0] * 30 + [1] * 30, [1, 0, 0] * 20, [0] * 60, [1] * 60],
)
def test_an_update_is_worth_what_its_audit_would_find(honest):
    draw = random.Random(0)
    samples = [draw.choice((100, 1000)) for _ in honest]
    pairs = zip(honest, samples, strict=True)
    worth = sum(count * passes for passes, count in pairs)
    paid = [pay_for(honest, samples, draw) for _ in range(500)]
    assert statistics.fmean(paid) == pytest.approx(worth, rel=0.06)
    assert len(set(honest)) > 1 or max(paid) == min(paid)
