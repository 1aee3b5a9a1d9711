"""The attacks of `harmful-miners` stay within an audit's distance, and the trials find harm."""

import pytest
import torch

from bench.miners import harm, poison
from bench.miners.harm_models import MODELS, Perceptron
from papilio._diloco.model.coding import Coding

SIZES = [1000, 19_000]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("codec", "distance"), [("int4", 0.3), ("sparse", 0.6)])
def test_an_attack_uses_the_distance_that_an_audit_allows(codec, distance, seed):
    update, slope = torch.randn(2, sum(SIZES), generator=torch.Generator().manual_seed(seed))
    slope[0] = 100  # clipping would remove most of this
    coding = Coding(len(update), "float32", codec)
    addition = poison.find_harm(update, SIZES, lambda _: slope)
    assert ((update + addition).abs() <= 1.001 * poison.largest_of(update, SIZES)).all()

    honest = poison.coded(coding, update)
    change = poison.coded(coding, poison.poisoned(update, addition, coding, distance)) - honest
    assert 0.9 * distance < change.norm() / honest.norm() <= distance
    assert torch.cosine_similarity(change[1:], slope[1:], 0) > 0.1  # chance gives 0.007


@pytest.mark.parametrize("defence", ["result", "omission", "gradient"])
def test_a_trial_leaves_out_an_ascent_and_keeps_the_descents(defence):
    torch.manual_seed(0)
    model = Perceptron()
    start = model.initial()
    updates = -0.1 * model.gradients(start.expand(4, -1), model.draw(4, 512))
    updates[2] *= -4
    candidate = harm.Candidate(model, start, updates, torch.ones(4), model.draw(1, 480)[0])
    assert harm.DEFENCES[defence](candidate).tolist() == [True, True, False, True]


@pytest.mark.parametrize("model", MODELS)
def test_an_ascent_slows_the_simulated_pool(model, monkeypatch):
    monkeypatch.setattr(MODELS[model], "rounds", 1)
    honest, attacked = (harm.train(harm.Setup(model, 0, attack)) for attack in ("none", "ascent"))
    assert honest.loss < attacked.loss < 4.8  # an untrained model has log(128)
    assert attacked.weight == pytest.approx(0.3)
