"""The ranges in which miners hold their data."""

import random

from papilio._diloco.rules import spans


def test_spans_behave_like_sets():
    draw = random.Random(0)
    for _ in range(2000):
        first, second = (
            [(a := draw.randrange(30), a + draw.randint(1, 9)) for _ in range(draw.randrange(5))]
            for _ in "ab"
        )
        expected = sorted({*spans.units(first)} - {*spans.units(second)})
        assert spans.units(spans.without(first, second)) == expected
