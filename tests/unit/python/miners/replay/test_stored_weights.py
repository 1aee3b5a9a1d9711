"""A replay decodes stored arrays straight into the parameters."""

import types

import numpy as np
import pytest
import torch

from papilio._diloco.model.coding import Coding
from papilio._diloco.model.weights import OuterWeights
from papilio._diloco.records import Momentum
from papilio._miners.replay import stored_weights, verdict
from papilio._miners.replay.spool import Spool

pytestmark = pytest.mark.quick
SHAPES = [(0,), (3,), (1100, 1000), (), (70_000,), (2, 4_300_000), (9, 11)]


def test_terms_with_different_parts_add_up_in_the_parameters(tmp_path):
    parameters = [torch.nn.Parameter(torch.ones(shape)) for shape in SHAPES]
    weights = OuterWeights(parameters, Momentum.NONE)
    replica = types.SimpleNamespace(weights=weights, between_steps=lambda: None)
    size = len(weights.buffer)
    expected = torch.zeros(size)
    files, terms = [], []
    for codec, factor in (("fp16", 1.0), ("raw", -0.5), ("sparse", 2.0)):
        coding = Coding(size, np.float32, codec, travels=codec != "fp16")
        parts = list(coding.split(np.random.default_rng(len(files)).random(size, np.float32)))
        decoded = torch.cat([torch.from_numpy(coding.decode(*part)) for part in enumerate(parts)])
        files.append(Spool(coding, tmp_path).store(parts))
        terms.append(stored_weights.Term(coding, files[-1].address, factor))
        assert terms[-1].norm() == pytest.approx(abs(factor) * decoded.double().norm().item())
        expected += factor * decoded
    assert len({term.coding.length(0) for term in terms}) > 1

    for times, adds in ((1, False), (2, True)):
        stored_weights.write(replica, terms, adds)
        found = torch.cat([parameter.detach().flatten() for parameter in parameters])
        torch.testing.assert_close(found, times * expected)
    positions = verdict.draw_positions(size, 1)
    sampled = stored_weights.parameters_at(replica, positions)
    assert np.array_equal(sampled, found.numpy()[positions])
    np.testing.assert_allclose(sampled, 2 * sum(term.at(positions) for term in terms), atol=1e-5)


def test_a_parameter_from_a_mapped_file_need_not_be_aligned():
    values = torch.frombuffer(bytearray(4001), dtype=torch.float32, offset=1).normal_()
    assert values.data_ptr() % 4
    weights = OuterWeights([torch.nn.Parameter(values)], Momentum.NONE)
    replica = types.SimpleNamespace(weights=weights, between_steps=lambda: None)
    assert stored_weights.parameters_at(replica, np.arange(1000)).tolist() == values.tolist()
