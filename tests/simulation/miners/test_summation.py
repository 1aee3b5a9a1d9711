"""A home clips its miners' updates, also before its own progress has counted."""

import numpy as np
import pytest

from papilio._miners.pieces import Coding, norm_of
from papilio._miners.spool import Spool
from papilio._miners.summation import Summation, Term
from papilio._miners.uploads import Content

pytestmark = pytest.mark.quick

SIZE = 100_000  # two pieces
STEPS = 10
SAMPLES = 40


@pytest.fixture
def coding():
    return Coding(SIZE, np.float32, "raw")


def progress(norm):
    """All of it lies in the first piece, so an even limit per piece would distort it."""
    values = np.zeros(SIZE, np.float32)
    values[:100] = norm / 10
    return values


def added_norm(summation, coding, norm, steps=STEPS):
    """Returns how far an update of that norm moves an empty sum."""
    update = progress(norm)
    norms = [norm_of(update[place]) for place in coding.places]
    content = Content(Spool(coding).store(coding.split(update)), norms)
    total = np.zeros(SIZE, np.float32)
    summation.add(total, [Term(content, SAMPLES, steps)], factor=1 / SAMPLES)
    return norm_of(total)


@pytest.mark.parametrize(("sent", "added"), [(0, 0), (1.9, 1.9), (1000, 2)])
def test_a_home_without_progress_clips_to_twice_the_validators_peak(coding, sent, added):
    summation = Summation(coding, clips=True)
    summation.on_peak(1.0, STEPS, SAMPLES)
    assert not summation.lacks_reference
    assert added_norm(summation, coding, sent) == pytest.approx(added, rel=1e-4)


def test_the_single_step_of_a_slow_validator_admits_a_whole_round(coding):
    summation = Summation(coding, clips=True)
    summation.on_peak(1.0, 1, SAMPLES // STEPS)
    assert added_norm(summation, coding, STEPS) == pytest.approx(STEPS, rel=1e-4)


def test_the_own_progress_replaces_the_peak(coding):
    summation = Summation(coding, clips=True)
    summation.on_own_progress(progress(1), STEPS, SAMPLES, round=0)
    summation.on_peak(50.0, STEPS, SAMPLES)
    assert added_norm(summation, coding, 1000) == pytest.approx(2, rel=1e-4)


def test_nothing_is_added_before_any_validator_has_made_progress(coding):
    summation = Summation(coding, clips=True)
    summation.on_own_progress(progress(0), STEPS, SAMPLES, round=0)
    summation.on_peak(0.0, 1, 1)
    assert summation.lacks_reference
    assert added_norm(summation, coding, 1000) == 0


def test_a_job_without_audits_clips_nothing(coding):
    summation = Summation(coding, clips=False)
    summation.on_peak(0.0, 1, 1)
    assert not summation.lacks_reference
    assert added_norm(summation, coding, 1000) == pytest.approx(1000, rel=1e-4)
