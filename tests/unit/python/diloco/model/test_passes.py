"""The passes of a round give the same bits on any number of cores, and from a codec's bytes."""

import errno
import os
import threading

import pytest
import torch

from papilio._diloco.model import parallel
from papilio._diloco.model.kept_parts import KeptParts
from papilio._diloco.model.weights import OuterWeights
from papilio._diloco.records import Momentum, Step
from papilio._diloco.rounds.means import Means
from papilio._reports import Chunk

pytestmark = pytest.mark.quick

SHAPES = {(1500, 1501): torch.float32, (70_001,): torch.bfloat16, (5, 3): torch.float32}
STEP = Step(1.0, 0.5)


def weights_with_progress(shared=False):
    generator = torch.Generator().manual_seed(0)
    parameters = [torch.randn(shape, generator=generator).to(to) for shape, to in SHAPES.items()]
    weights = OuterWeights(
        list(map(torch.nn.Parameter, parameters)), Momentum.LOOK_AHEAD, (), shared
    )
    for parameter in parameters:
        parameter += torch.randn(parameter.shape, generator=generator) / 8
    weights.stage()
    return weights


def chunks_of(weights):
    """The second chunk has lost a contributor, and the third one all."""
    borders = (0, 100_000, 2_000_000, 2_100_000, len(weights.buffer))
    ranks = ((0, 1), (1,), (), (0, 1))
    return [
        Chunk(start, stop, "reduced", contributors, len(contributors))
        for start, stop, contributors in zip(borders, borders[1:], ranks, strict=False)
    ]


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize(("codec", "alone"), [("int4", True), ("int2", True), ("int8", False)])
def test_a_miner_with_four_cores_gets_the_bits_of_a_validator_with_one(
    codec, alone, shared, monkeypatch, tmp_path
):
    monkeypatch.setattr(parallel, "free_cores", lambda: 1)
    validator = weights_with_progress()
    before = validator._flat.clone()
    norm = validator.begin_round()
    chunks = chunks_of(validator)
    expected = validator.buffer.clone()
    expected[100_000:2_000_000] /= 1.5
    expected[2_000_000:2_100_000] = 0
    factors = {0: 0.5, 1: 1.5}
    assert validator.norm_of_mean(chunks, factors) == pytest.approx(expected.double().norm().item())
    mean = Means(validator, codec, tmp_path).encode_and_apply(chunks, factors, STEP, alone, True)
    error = (validator._flat - before - expected).norm() / expected.norm()
    assert error < {"int8": 0.01, "int4": 0.2, "int2": 0.5}[codec]

    monkeypatch.setattr(parallel, "free_cores", lambda: 4)
    monkeypatch.setattr(parallel, "_LEAST_ITEMS", 4)
    miner = weights_with_progress(shared)
    assert miner.begin_round() == norm
    Means(miner, codec, None).apply(mean)
    assert miner.expected_digest == miner.digest() == validator.expected_digest
    assert torch.equal(miner._flat, validator._flat) and torch.equal(miner.buffer, validator.buffer)


def test_a_truncated_mean_changes_nothing(tmp_path):
    weights = weights_with_progress()
    weights.begin_round()
    means = Means(weights, "int4", tmp_path)
    mean = means.encode_and_apply(chunks_of(weights), {0: 1, 1: 1}, STEP, True, True)
    with pytest.raises(ValueError, match="wrong size"):
        means.apply(mean._replace(parts=list(mean.parts)[:-1]))
    assert weights.digest() == weights.expected_digest


def test_threads_keep_the_order_and_have_ended_after_an_error(monkeypatch):
    monkeypatch.setattr(parallel, "free_cores", lambda: 3)
    together = threading.Barrier(3, timeout=60)

    def work(item):
        if item < 3:
            together.wait()
        return 1 / (item - 70)

    results = []
    with pytest.raises(ZeroDivisionError):
        results.extend(parallel.in_order(work, range(100)))
    assert results == [1 / (item - 70) for item in range(70)]
    assert "papilio-pass" not in [thread.name for thread in threading.enumerate()]


def test_kept_parts_leave_no_file_and_survive_a_full_disk(monkeypatch, tmp_path):
    def fail(*_):
        raise OSError(errno.ENOSPC, "full")

    parts = KeptParts(3, 1 << 20, 3 << 20, tmp_path / "new")
    parts[2] = b"on the disk"
    monkeypatch.setattr(os, "pwrite", fail)
    parts[0] = b"in memory"
    assert list(parts) == [b"in memory", b"", b"on the disk"]
    assert parts._parts[2] == 11 and not list((tmp_path / "new").iterdir())
