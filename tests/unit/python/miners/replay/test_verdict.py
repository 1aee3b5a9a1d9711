"""The sketches of gradients, and what an audit concludes from them."""

import numpy as np
import pytest
import torch

from papilio._diloco.model.coding import Coding
from papilio._miners.replay import sketches, verdict
from papilio._miners.replay.verdict import Comparison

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
    assert agreement_with_honest(others, common) < verdict.OF_OLD_EVIDENCE.agreement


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


@pytest.mark.parametrize("sizes", [[16, 1] * 15, [16, 9, 3, 2, 1] * 6, [16] * 4 + [1] * 26])
def test_small_steps_in_between_do_not_keep_the_common_part_from_cancelling(sizes):
    def gradients(counts):
        return [
            torch.stack([step[:count].mean(0) for step, count in zip(tensor, counts, strict=True)])
            for tensor in gradients_of(0, common=3)
        ]

    halves = [-(-size // 2) for size in sizes]
    found = verdict.agreement(sketched(gradients(halves)), sketched(gradients(sizes)), sizes)
    assert found < sum(halves) / sum(sizes) + 0.1


def test_a_step_in_which_only_the_replay_overflows_is_excused():
    sent = sketched([samples.mean(1) for samples in gradients_of(0)])
    for overflows, expected in ((3, 1), (24, 0.4)):
        replayed = sent * (np.arange(STEPS) >= overflows)[:, None]
        assert verdict.agreement(sent, replayed, [1] * STEPS) == pytest.approx(expected)


def passes(update, replayed, codec):
    coding = Coding(len(update), np.float32, codec)
    parts = enumerate(coding.split(update.astype(np.float32)))
    decoded = np.concatenate([coding.decode(*part) for part in parts], dtype=float)
    positions = verdict.draw_positions(len(update), seed=0)
    distance = verdict.distance(decoded[positions], replayed[positions], coding)
    return Comparison(1.0, distance).reaches(verdict.mark_for(codec, is_orthogonal=False))


@pytest.mark.parametrize("codec", ["raw", "int4", "sparse"])
@pytest.mark.parametrize(
    ("factor", "noise", "fits"),
    [(1, 0.15, True), (1, 1, False), (3, 0, False), (0.3, 0, False), (-1, 0, False), (0, 0, False)],
)
def test_an_update_must_follow_from_its_gradients(codec, factor, noise, fits):
    replayed, other = np.random.default_rng(0).normal(size=(2, 600_000))
    assert passes(factor * replayed + noise * other, replayed, codec) == fits


@pytest.mark.parametrize("harm", ["ascends where the signs agree", "is not finite"])
def test_equal_signs_do_not_excuse_other_magnitudes(harm):
    replayed, other = np.random.default_rng(0).normal(size=(2, 4096))
    update = np.sqrt(2) * other * (other * replayed > 0) if "ascends" in harm else replayed * np.nan
    assert not passes(update, replayed, "int4")


def test_the_positions_of_a_large_model_follow_the_seed_and_may_miss_its_few_moved_rows():
    first, again, other = (verdict.draw_positions(10**10, seed) for seed in (1, 1, 2))
    assert np.array_equal(first, again) and not np.array_equal(first, other)
    assert first[0] < 10**8 and first[-1] > 10**10 - 10**8
    coding = Coding(10**10, np.float32, "int4")
    unmoved = np.zeros(len(first))
    assert verdict.distance(unmoved, (first < first[100]).astype(float), coding) == 0
    assert verdict.distance(unmoved, (first < 10**9).astype(float), coding) == np.inf
