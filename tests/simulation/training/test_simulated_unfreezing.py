"""A fast member unfreezes the model some rounds before a slow one does."""

import math
import random

import pytest

from papilio._diloco.rules import round_rules
from papilio._job.checks.judge import Judge

pytestmark = pytest.mark.quick

HEAD, WHOLE, EVERY = 68, 280_000, 30


def missed_rounds(seed, reports_size):
    """Adam moves each trained element by about the learning rate in each step."""
    generator = random.Random(seed)
    judge = Judge(10.0)
    unfreezes_at = {1: 10, 0: 10 + generator.randint(0, 3)}
    missed = 0
    for number in range(30):
        entries = {}
        for rank, steps in ((0, generator.choice([0, 1, 1, 2])), (1, EVERY)):
            trained = WHOLE if number >= unfreezes_at[rank] else HEAD
            norm = steps * math.sqrt(trained) * generator.uniform(0.5, 1) if steps else -1
            entry = round_rules.Entry(number, steps, steps, 0, norm, 0, True, 1, False)
            entries[rank] = entry._replace(trained=trained * reports_size)
        length = round_rules.usual_steps(entries, EVERY)
        verdict = round_rules.judge_progress(entries, judge, length)
        missed += 1 in {*verdict.culprits, *judge.excluded}
    return missed


def test_the_fast_member_counts_in_every_round():
    assert any(missed_rounds(seed, reports_size=False) for seed in range(200))
    assert not any(missed_rounds(seed, reports_size=True) for seed in range(200))
