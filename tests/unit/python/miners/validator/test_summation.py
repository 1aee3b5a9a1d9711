"""A home limits its miners' updates by the validators' own progress."""

import os

import numpy as np
import pytest

from papilio._diloco.model.coding import Coding
from papilio._miners.replay.spool import Spool
from papilio._miners.validator.summation import Reference, Summation, Term, choose
from papilio._miners.validator.uploads import Content

pytestmark = pytest.mark.quick

SIZES = [100, 99_800, 50, 50]  # the second tensor lies in two pieces
TRAINED = [True, True, True, False]
EVERY = 10


def progress(*elements):
    return np.array(elements, np.float32).repeat(SIZES)


OWN = progress(0.1, 0.3, 0, 0)


@pytest.fixture
def added(tmp_path):
    coding = Coding(sum(SIZES), np.float32, "raw")
    summation = Summation(coding, SIZES)

    def add(update, steps=EVERY, own_steps=EVERY, clips=True):
        reference = Reference(0, own_steps, *summation.measure(OWN, TRAINED), 1.0, 1.0)
        norms = [coding.norm(*part) for part in enumerate(coding.split(update))]
        content = Content(Spool(coding, tmp_path).store(coding.split(update)), norms)
        total = np.zeros_like(update)
        summation.add(total, [Term(content, 1, steps)], reference if clips else None, EVERY)
        return total

    return add


@pytest.mark.parametrize("steps", [EVERY, 10**9])
@pytest.mark.parametrize(("sent", "kept"), [(0, 0), (-0.9, -0.9), (1000, 1)])
def test_no_claim_takes_an_update_beyond_the_validators_norm(added, sent, kept, steps):
    np.testing.assert_allclose(added(sent * OWN, steps), kept * OWN, rtol=1e-3)


def test_an_update_without_steps_adds_nothing(added):
    assert not added(OWN, steps=0).any()


def test_an_update_cannot_spend_its_norm_on_small_or_frozen_tensors(added):
    np.testing.assert_allclose(added(progress(-5, 0, 5, 5)), progress(-0.1, 0, 0.2, 0), rtol=1e-6)


def test_the_single_step_of_a_slow_validator_admits_a_whole_round(added):
    np.testing.assert_allclose(added(EVERY * OWN, own_steps=1), EVERY * OWN, rtol=1e-3)


def test_a_job_without_audits_clips_nothing(added):
    np.testing.assert_array_equal(added(1000 * OWN, clips=False), 1000 * OWN)


@pytest.mark.parametrize(("round", "steps", "chosen"), [(2, 5, 2), (2, 4, 1), (12, 1, 12)])
def test_a_short_progress_replaces_only_an_old_reference(round, steps, chosen):
    full = Reference(1, EVERY, 1.0, [], 1.0, 1.0)
    assert choose([full, full._replace(round=round, steps=steps)], EVERY).round == chosen


@pytest.mark.parametrize("codec", ["int4", "sparse", "fp16"])
def test_a_lost_update_spoils_neither_the_products_nor_the_sum_of_the_others(codec, tmp_path):
    coding = Coding(sum(SIZES), np.float32, codec)
    own, *updates = np.random.default_rng(0).standard_normal((4, sum(SIZES)), np.float32)
    spool = Spool(coding, tmp_path)
    contents = [Content(spool.store(coding.split(update)), [1.0]) for update in updates]
    first, _, last = (
        np.concatenate([coding.decode(*part) for part in enumerate(coding.split(update))])
        for update in updates
    )
    os.truncate(contents[1].stored.address, 10)
    summation = Summation(coding, SIZES)

    products = summation.products(own, contents)
    assert isinstance(products[1], OSError)
    assert products[::2] == pytest.approx([own @ first, own @ last], abs=0.01)

    total = own.copy()
    errors = summation.add(total, [Term(content, 0.5, 1) for content in contents], None, EVERY)
    assert [bool(error) for error in errors] == [False, True, False]
    np.testing.assert_allclose(total, own + (first + last) / 2, atol=1e-5)


def test_an_honest_sparse_update_is_hardly_clipped(tmp_path):
    coding = Coding(sum(SIZES), np.float32, "sparse")
    own, update = np.random.default_rng(0).standard_normal((2, sum(SIZES)), np.float32)
    summation = Summation(coding, SIZES)
    reference = Reference(0, EVERY, *summation.measure(own, TRAINED), 1.0, 1.0)
    norms = [coding.norm(*part) for part in enumerate(coding.split(update))]
    content = Content(Spool(coding, tmp_path).store(coding.split(update)), norms)
    total = np.zeros_like(own)
    summation.add(total, [Term(content, 1, EVERY)], reference, EVERY)
    assert total @ update / (update @ update) == pytest.approx(1, abs=0.02)
