"""A miner and its replay begin an update with the same optimizer state, and without dropout."""

import functools
import types
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn

from papilio._diloco.model import moments
from papilio._diloco.model.randomness import Draws, DrawWatch
from papilio._diloco.model.repeatable import Repeatable

pytestmark = pytest.mark.quick

RATE = 0.01
KINDS = {
    "AdamW": torch.optim.AdamW,
    "fused AMSGrad": functools.partial(torch.optim.Adam, fused=True, amsgrad=True),
    "NAdam": torch.optim.NAdam,
    "RMSprop": torch.optim.RMSprop,
    "Adagrad": torch.optim.Adagrad,
    "Adafactor": torch.optim.Adafactor,
    "SGD": functools.partial(torch.optim.SGD, momentum=0.9),
}


class Member:
    def __init__(self, kind=torch.optim.Adam, model=None, every=30):
        self.parameters = [nn.Parameter(torch.zeros(shape)) for shape in ((6, 5), (4, 3, 2), (7,))]
        self.optimizer = kind(self.parameters, lr=RATE)
        own = types.SimpleNamespace(update_masters=lambda: None)
        weights = types.SimpleNamespace(parameters=self.parameters, own=own)
        parts = dict(optimizers=[self.optimizer], weights=weights, settled=False, model=model)
        self.repeatable = Repeatable(types.SimpleNamespace(**parts), audited=True, every=every)
        self.repeatable.hold([[("lr", [RATE])]])

    def update(self, seed, steps=5, factor=lambda step: 1):
        generator = torch.Generator().manual_seed(seed)
        self.repeatable.begin_update()
        for parameter in self.parameters:
            parameter.detach().zero_()
        for step in range(steps):
            for parameter in self.parameters:
                gradient = torch.randn(parameter.shape, generator=generator)
                parameter.grad = None if factor(step) is None else gradient * factor(step)
            self.optimizer.step()
            self.repeatable.end_step(np.asarray)
        return nn.utils.parameters_to_vector(self.parameters).detach()


@pytest.mark.parametrize("name", KINDS)
def test_an_update_does_not_depend_on_earlier_ones(name):
    veteran = Member(KINDS[name])
    veteran.update(1, steps=20, factor=lambda step: 100)
    update = veteran.update(2)
    assert update.all() and torch.equal(update, Member(KINDS[name]).update(2))


def test_adam_keeps_its_tensors_and_ignores_the_scale_of_the_gradients():
    member = Member()
    update = member.update(0)
    squares = member.optimizer.state[member.parameters[0]]["exp_avg_sq"]
    torch.testing.assert_close(member.update(0, factor=lambda step: 1000), update)
    assert member.optimizer.state[member.parameters[0]]["exp_avg_sq"] is squares


@pytest.mark.parametrize("skipped", [0, 2])
def test_the_first_step_that_is_applied_is_short(skipped):
    update = Member().update(0, skipped + 1, lambda step: None if step < skipped else 1)
    torch.testing.assert_close(update.abs(), torch.full_like(update, RATE / 10))


@pytest.mark.parametrize(("every", "beta"), [(5, 0.5), (30, 0.7), (500, 0.9)])
def test_the_momentum_of_adam_fades_within_a_round(every, beta):
    repeatable = Member(every=every).repeatable
    schedule = types.SimpleNamespace(get=lambda _: [{"lr": RATE, "betas": (0.9, 0.99)}])
    repeatable._replica.totals = types.SimpleNamespace(schedule=b"", rounds=1)
    with mock.patch("papilio._diloco.model.repeatable.unpack", return_value=schedule):
        assert repeatable.rates_of_round() == [[("lr", [RATE]), ("betas", [beta, 0.99])]]


def after_first_step(gradient, add_up=np.asarray):
    weights = nn.Parameter(torch.zeros_like(gradient))
    optimizer = torch.optim.Adam([weights])
    weights.grad = gradient
    optimizer.step()
    assert moments.estimate([optimizer], [weights], add_up) == bool(gradient.any())
    state = optimizer.state[weights]
    return state["exp_avg_sq"] / (1 - 0.999 ** float(state["step"]))


def test_the_estimate_follows_rows_and_columns_and_spares_those_without_a_gradient():
    gradient = torch.outer(torch.tensor([0.0, 1, 2]), torch.tensor([1.0, 3]))
    squares = after_first_step(gradient)
    assert float(squares.mean()) == pytest.approx(float(gradient.square().mean()), rel=0.01)
    assert (squares.diff(dim=0) > 0).all() and (squares.diff(dim=1) > 0).all()
    assert squares[0].mean() > 0.15 * squares.mean()
    assert not after_first_step(0 * gradient).any()


def test_ranks_with_copies_of_a_tensor_get_the_estimate_of_one():
    gradient = torch.arange(6.0).view(2, 3)
    copies = after_first_step(gradient, lambda table: 3 * table)
    torch.testing.assert_close(copies, after_first_step(gradient))


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.attention_dropout = self.dropout_scale = self.p = 0.5

    def forward(self, x):
        attend = nn.functional.scaled_dot_product_attention
        return self.p * self.dropout_scale * attend(x, x, x, dropout_p=self.attention_dropout)


def test_dropout_is_off_within_a_step_and_all_other_randomness_is_noticed():
    layers = [nn.TransformerEncoderLayer(4, 2, 8), nn.AlphaDropout(), nn.GRU(4, 4, 2, dropout=0.3)]
    model = nn.Sequential(Attention(), *layers)
    repeatable = Member(model=model).repeatable
    repeatable.begin_loop()

    def draws(work=lambda: model(torch.ones(3, 2, 4))):
        watch = DrawWatch(torch.device("cpu"))
        work()
        return watch.draws()

    with repeatable.without_dropout():
        assert draws() == Draws() and model[0].p == model[0].dropout_scale == 0.5
        assert draws(np.random.rand) == Draws(on_cpu=True)
    assert draws() == Draws(on_cpu=True)
    assert (model[0].attention_dropout, model[1].self_attn.dropout, model[2].p) == (0.5, 0.1, 0.5)
