"""How a validator draws the updates that it replays."""

import random

import pytest

from papilio._miners.validator import auditor

pytestmark = pytest.mark.quick


def test_a_miner_cannot_predict_the_draws_of_replays():
    assert isinstance(auditor.secret, random.SystemRandom)
