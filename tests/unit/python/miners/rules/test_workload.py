"""Which batches a miner gets, and which updates are too large."""

import pytest

from papilio._miners.rules import workload
from papilio._miners.rules.workload import Batching, Needs

pytestmark = pytest.mark.quick

VALIDATOR = Batching(batch=32, accumulate=1, ranks=1)
PLAIN = Needs(1, is_whole=False, is_exact=False)
RANDOM_LOADER = Needs(1, is_whole=True, is_exact=False)
DROP_LAST = Needs(32, is_whole=False, is_exact=False)
BATCH_NORM = Needs(2, is_whole=True, is_exact=True)


@pytest.mark.parametrize(
    ("own", "needs", "batch"),
    [
        ((32, 1, 1), BATCH_NORM, 32),
        ((5, 1, 1), BATCH_NORM, 5),
        ((2, 4, 1), BATCH_NORM, 0),
        ((2, 4, 1), PLAIN, 2),
        ((2048, 1, 1), PLAIN, 256),
        ((2**52, 1, 1), PLAIN, 256),
        ((100, 1, 1), PLAIN, 96),
        ((128, 1, 1), RANDOM_LOADER, 32),
        ((32, 1, 16), PLAIN, 16),
        ((32, 64, 16), PLAIN, 0),
        ((24, 1, 1), DROP_LAST, 16),
        ((24, 4, 1), DROP_LAST, 24),
    ],
)
def test_a_miner_gets_the_largest_batches_that_a_replay_can_repeat(own, needs, batch):
    assert workload.fitting_batch(Batching(*own), VALIDATOR, needs) == batch


@pytest.mark.parametrize(
    ("steps", "size", "is_too_large"),
    [(120, 120, False), (15, 120, False), (30, 240, True), (8, 120, True), (300, 30, True)],
)
def test_an_update_holds_four_rounds_at_most(steps, size, is_too_large):
    assert workload.is_too_large(steps, size, workload.most_steps(30)) == is_too_large


def test_a_job_is_young_until_it_has_had_some_steps_or_some_rounds():
    points = [(0, 0), (3, 29), (1, 30), (4, 0)]
    assert [workload.is_young(*point) for point in points] == [True, True, False, False]
