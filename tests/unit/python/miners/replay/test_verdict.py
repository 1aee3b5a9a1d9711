"""The sketches of gradients, and what an audit concludes from them."""

import numpy as np
import pytest
import torch

from papilio._diloco.model import repeatable
from papilio._diloco.model.coding import Coding
from papilio._miners.replay import sketches, verdict
from papilio._miners.replay.verdict import HIGHEST_MARK, LOWEST_MARK, Comparison, OwnRuns

pytestmark = pytest.mark.quick

STEPS = 30
SAMPLES = 16
SHAPES = [(40, 60), (60, 40), (60,)]


def gradients_of(seed, common=0.0):
    """Returns each sample's gradient by tensor and step. The second tensor's are tiny."""
    generator = torch.Generator().manual_seed(seed)
    signal = torch.Generator().manual_seed(99)
    return [
        scale * torch.randn(STEPS, SAMPLES, *shape, generator=generator)
        + scale * common * torch.randn(shape, generator=signal)
        for shape, scale in zip(SHAPES, (1, 1e-4, 1), strict=True)
    ]


def sketched(tensors):
    """Takes the gradients by tensor and step."""
    parameters = [torch.zeros(shape) for shape in SHAPES]
    noted = sketches.Sketches(parameters)
    for step in range(STEPS):
        for parameter, gradients in zip(parameters, tensors, strict=True):
            parameter.grad = gradients[step]
        noted.record(step, parameters)
    return noted.take(STEPS)


def agreement_with_honest(tensors, common=0.0, sizes=(1,) * STEPS):
    honest = sketched([samples.mean(1) for samples in gradients_of(0, common)])
    return verdict.agreement(sketched(tensors), honest, sizes)


@pytest.mark.parametrize("common", [0, 2])
@pytest.mark.parametrize("count", [4, 8, 12, 16])
def test_the_agreement_is_the_share_of_the_samples_whatever_they_have_in_common(count, common):
    computed = [samples[:, :count].mean(1) for samples in gradients_of(0, common)]
    assert agreement_with_honest(computed, common) == pytest.approx(count / SAMPLES, abs=0.05)


@pytest.mark.parametrize("common", [0, 2])
def test_other_data_stays_below_every_mark(common):
    others = [samples.mean(1) for samples in gradients_of(1, common)]
    assert agreement_with_honest(others, common) < LOWEST_MARK


@pytest.mark.parametrize("filler", ["zeros", "repeats", "NaN"])
def test_a_skipped_step_earns_nothing(filler):
    tensors = [samples.mean(1) for samples in gradients_of(0, common=2)]
    for gradients in tensors:
        gradients[24:] = {"zeros": 0, "repeats": gradients[23], "NaN": torch.nan}[filler]
    assert agreement_with_honest(tensors, common=2) == pytest.approx(0.8, abs=0.02)


def test_a_step_counts_with_its_samples():
    tensors = [samples.mean(1) for samples in gradients_of(0)]
    for gradients in tensors:
        gradients[5] = 0
    sizes = [1] * 5 + [29] + [1] * 24
    assert agreement_with_honest(tensors, sizes=sizes) == pytest.approx(0.5, abs=0.01)


def test_a_matrix_with_tiny_gradients_cannot_be_skipped_but_a_bias_may_be_noise():
    first, second, bias = [samples.mean(1) for samples in gradients_of(0)]
    assert agreement_with_honest([first, 0 * second, bias]) < 0.65
    assert agreement_with_honest([1024 * first, 1024 * second, 1024 * bias]) > 0.999


def test_every_element_changes_the_sketch_and_parts_add_up():
    flat = torch.randn(3 * sketches.PERIOD + 7, dtype=torch.float64)
    assert all(sketches.fold(unit).abs().sum() == 1 for unit in torch.eye(len(flat)))
    parts = [sketches.fold(flat[start:stop], start) for start, stop in ((0, 5), (5, 2500))]
    assert torch.allclose(sum(parts) + sketches.fold(flat[2500:], 2500), sketches.fold(flat))


def test_the_signs_are_equal_in_all_versions():
    folded = sketches.fold(torch.arange(5000.0))
    assert folded[:3].tolist() == [-4084.0, -4085.0, -4086.0]


@pytest.mark.parametrize(
    ("like", "unlike", "marks"),
    [
        (1.0, 1.0, (HIGHEST_MARK, HIGHEST_MARK)),
        (1.0, 0.25, (HIGHEST_MARK, HIGHEST_MARK / 8)),
        (0.5, 0.6, (0.12, 0.12)),
        (0.1, -0.1, (LOWEST_MARK, LOWEST_MARK)),
        (0.0, 0.0, (LOWEST_MARK, LOWEST_MARK)),
    ],
)
def test_marks_follow_the_own_runs(like, unlike, marks):
    runs = OwnRuns(Comparison(like, 1.0), Comparison(unlike, 1.0))
    found = [runs.mark(is_like, STEPS).agreement for is_like in (True, False)]
    assert found == pytest.approx(marks)


@pytest.mark.parametrize(
    ("factor", "noise", "fits"),
    [
        (1, 1, True),
        (1, 2, False),
        (5, 0, True),
        (0.02, 0, False),
        (-1, 0, False),
        (0, 1, False),
        (np.nan, 0, False),
    ],
)
def test_an_update_must_roughly_follow_from_its_gradients(factor, noise, fits):
    replayed, other = np.random.default_rng(0).normal(size=(2, sketches.PERIOD))
    found = Comparison(1.0, verdict.fit(factor * replayed + noise * other, replayed, 0 * other))
    assert found.reaches(OwnRuns().mark(True, STEPS)) == fits


@pytest.mark.parametrize("codec", ["int4", "sparse"])
@pytest.mark.parametrize("weight_decay", [0, 0.3])
@pytest.mark.parametrize("is_newcomer", [False, True])
def test_an_update_fits_although_one_optimizer_damps_the_rare_rows(
    codec, weight_decay, is_newcomer
):
    """A newcomer hardly moves the output rows of rare tokens, which may be most of a model. Their
    gradients have pushed them one way for long, so weight decay pulls them the other way."""
    gradient, momentum = np.random.default_rng(0).normal(size=(2, 1 << 16)).astype(np.float32)
    is_rare = np.arange(len(gradient)) < 0.95 * len(gradient)
    damped = np.where(is_rare, np.float32(0.01), 1)
    decay = -weight_decay * np.sign(gradient) * is_rare
    update = (gradient + momentum / 3) * (damped if is_newcomer else 1) + decay
    replayed = gradient * (1 if is_newcomer else damped) + decay
    assert np.corrcoef(update, replayed)[0, 1] < 0.35
    coding = Coding(len(update), np.float32, codec)
    decoded = np.concatenate([coding.decode(*part) for part in enumerate(coding.split(update))])
    assert verdict.fit(decoded, replayed, decay) > 0.9


@pytest.mark.parametrize("harm", ["shrinks", "flips", "drifts"])
def test_weight_decay_excuses_no_more_than_its_own_size(harm):
    gradient, weights, drift = np.random.default_rng(0).normal(size=(3, 1 << 16))
    decay = -0.1 * weights
    replayed = gradient + decay
    update = {"shrinks": -weights, "flips": -replayed, "drifts": replayed + 2 * drift}[harm]
    assert verdict.fit(update, replayed, decay) < OwnRuns().mark(True, STEPS).fit


def test_the_decay_is_that_of_the_fastest_group():
    rates = [[("lr", [0.5]), ("weight_decay", [0.25])], [("lr", [2.0])], [("lr", [])]]
    assert repeatable.decay_per_step(rates) == 0.125
    assert repeatable.decay_per_step([]) == 0


def test_the_positions_of_a_large_model_follow_the_seed_and_may_miss_its_few_moved_rows():
    first, again, other = (verdict.draw_positions(10**10, seed) for seed in (1, 1, 2))
    assert np.array_equal(first, again) and not np.array_equal(first, other)
    assert first[0] < 10**6 and first[-1] > 10**10 - 10**6
    unmoved = np.zeros(len(first))
    assert verdict.fit(unmoved, (first < 10**6).astype(float), unmoved) == 1
    assert verdict.fit(unmoved, (first < 10**8).astype(float), unmoved) == -1
