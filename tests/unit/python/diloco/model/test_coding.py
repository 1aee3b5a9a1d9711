"""The forms in which updates and results travel."""

import random

import numpy as np
import pytest

from papilio._diloco.model import coding as coding_module
from papilio._diloco.model.coding import Coding, Encoder

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def seeded(monkeypatch):
    monkeypatch.setattr(coding_module.secrets, "randbits", random.Random(0).getrandbits)


def normal(size, seed=0):
    return np.random.default_rng(seed).standard_normal(size, np.float32)


def send(encoder, values):
    coding = encoder.coding
    parts = (encoder.encode(place, values[place]) for place in coding.places)
    return np.concatenate([coding.decode(*part) for part in enumerate(parts)])


def received(values, codec):
    return send(Encoder(Coding(len(values), values.dtype, codec), feeds_back=False), values)


@pytest.mark.parametrize(("codec", "bits"), [("sparse", 0.53), ("int2", 2.13), ("int4", 4.13)])
def test_the_bits_per_parameter_do_not_depend_on_the_size(codec, bits):
    for size in (10**5, 10**8, 7 * 10**10):
        coding = Coding(size, np.float32, codec)
        assert 0.97 * bits < 8 * coding.nbytes / size < bits
        assert coding.stride <= 256 << 10


@pytest.mark.parametrize("codec", ["sparse", "int4", "fp16", "raw"])
def test_the_bytes_do_not_depend_on_how_an_array_is_cut(codec):
    values = normal(130 * 65536 + 77)
    coding = Coding(len(values), values.dtype, codec, travels=False)
    whole = coding.encode(values)
    assert coding.length(0) > 65536 and len(whole) == coding.nbytes
    if codec != "sparse":  # its draws begin anew with each call
        assert b"".join(coding.split(values)) == whole
    parts = (whole[at : at + coding.stride] for at in range(0, len(whole), coding.stride))
    decoded = np.concatenate([coding.decode(*part) for part in enumerate(parts)])
    assert decoded @ values / (values @ values) == pytest.approx(1, abs=0.01)


def test_int4_without_error_feedback_moves_slow_weights_and_no_frozen_ones():
    values = np.tile(np.float32([7, 0.2, -0.2, 0]), 1 << 14)
    means = received(values, "int4").reshape(-1, 4).mean(0)
    assert means == pytest.approx([7, 0.2, -0.2, 0], rel=0.05)


@pytest.mark.parametrize("codec", ["int4", "int2"])
def test_error_feedback_keeps_the_sum_and_forgets_a_ruined_round(codec):
    encoder = Encoder(Coding(5000, np.float32, codec), feeds_back=True)
    for ruined in (np.nan, 1e30):
        send(encoder, normal(5000) * np.float32(ruined))
    drift = np.zeros(5000)
    for seed in range(200):
        values = normal(5000, seed)
        values[:100] = 0
        sent = send(encoder, values)
        assert not sent[:100].any()
        drift += sent - values
    assert np.sqrt(np.mean(drift**2)) < {"int4": 0.2, "int2": 0.8}[codec]  # 1.7 and 5 without it


@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e30])
def test_a_sparse_update_moves_as_far_as_the_progress(scale):
    values = normal(100_001)
    sent = received(values * np.float32(scale), "sparse").astype(float) / scale
    assert np.count_nonzero(sent) <= len(values) / 8 + 1
    assert sent @ values / (values @ values) == pytest.approx(1, abs=0.005)
    cosine = sent @ values / np.linalg.norm(sent) / np.linalg.norm(values)
    assert cosine == pytest.approx(Coding(len(values), values.dtype, "sparse").cosine, abs=0.01)
    groups = np.abs(values[:-1]).reshape(-1, 8)
    rows, places = np.nonzero(sent[:-1].reshape(-1, 8))
    np.testing.assert_allclose(groups[rows, places], groups[rows].max(1), rtol=1e-5)


def test_sparse_updates_leave_frozen_weights_alone_and_move_quiet_ones_slowly():
    rows = normal((2000, 3, 96))
    rows[:, 1] = 0
    rows[:, 2] = -1e-2  # as weight decay moves an unused embedding
    sent = received(rows.reshape(-1), "sparse").reshape(rows.shape)
    assert not sent[:, 1].any()
    assert -1e-2 < sent[:, 2].mean() < -1e-3
    assert not received(np.zeros(3000, np.float32), "sparse").any()


@pytest.mark.parametrize("codec", ["sparse", "int4", "int2", "raw"])
@pytest.mark.parametrize("ruined", [np.nan, np.inf, 3e38])
def test_a_ruined_value_shows_in_the_norm(codec, ruined):
    values = normal(3000)
    values[2999] = ruined
    coding = Coding(len(values), values.dtype, codec)
    assert coding.norm(0, Encoder(coding, False).encode(coding.places[0], values)) == np.inf


@pytest.mark.parametrize("change", [-1, 1])
def test_a_part_of_the_wrong_size_is_refused(change):
    coding = Coding(3000, np.float32, "sparse")
    with pytest.raises(ValueError, match="wrong size"):
        coding.norm(0, bytes(coding.nbytes + change))
