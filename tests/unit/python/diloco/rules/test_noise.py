"""The estimate of what more members would add."""

import numpy as np
import pytest

from papilio._diloco.rules import noise

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("weights", [[1, 1], [1] * 16, [8, 1, 2, 1]])
def test_the_estimate_finds_a_known_share_of_noise(weights):
    generator = np.random.default_rng(0)
    estimate = noise.NoiseShare()
    for _ in range(noise.ROUNDS):
        assert estimate.value is None
        errors = generator.normal(0, 2, (len(weights), 10_000))
        error = np.average(errors, 0, weights)
        terms = [*map(noise.Term, range(16), weights, np.linalg.norm(1 + errors, axis=1))]
        estimate.add_round(2 * terms, np.linalg.norm(1 + error))  # each host has two ranks
    assert estimate.value == pytest.approx(error.var() / (1 + error.var()), abs=0.02)


def test_there_is_no_estimate_while_one_host_has_had_most_rounds_to_itself():
    estimate = noise.NoiseShare()
    known = []
    for hosts in [1] * 20 + [2] * 20 + [1] * 20:
        estimate.add_round([noise.Term(host, 1, 1) for host in range(hosts)], 1)
        known.append(estimate.value is not None)
    assert known == [False] * 29 + [True] * 21 + [False] * 10
