"""A replay imitates a miner's optimizer from the few numbers that the miner reports."""

import math

import pytest
import torch

from papilio._diloco.model import moments
from papilio._diloco.model.newcomers import SecondMomentPrior

pytestmark = pytest.mark.quick


class Training:
    """Each tensor has the same gradient in all steps."""

    def __init__(self, steps, gradients, kind=torch.optim.Adam, is_newcomer=False):
        self.parameters = [torch.nn.Parameter(torch.zeros(len(row))) for row in gradients]
        self.optimizers = [kind(self.parameters)]
        SecondMomentPrior(self.optimizers, lambda: is_newcomer)
        for parameter, row in zip(self.parameters, gradients, strict=True):
            parameter.grad = torch.tensor(row)
        for _ in range(steps):
            self.optimizers[0].step()

    def totals(self):
        return moments.totals_of(self.optimizers, self.parameters)

    def history(self):
        return moments.steps_of(self.optimizers), moments.levels_of(self.totals())

    def imitate(self, history, **options):
        moments.imitate(self.optimizers, self.parameters, history, **options)
        return self

    def second_moments(self):
        return torch.cat(list(moments.moments_of(self.optimizers, moments.SECOND_MOMENTS)))


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, rtol=0.011, atol=0)


def test_a_replay_takes_steps_of_the_miners_size_in_each_tensor():
    miner = Training(20, [[0.1, 0.1], [3.0, 3.0]])
    validator = Training(300, [[1.0, 1.0], [1.0, 1.0]]).imitate(miner.history())
    assert_close(validator.second_moments(), miner.second_moments())
    assert moments.steps_of(validator.optimizers) == 20
    assert not any(
        momentum.any() for momentum in moments.moments_of(validator.optimizers, ("exp_avg",))
    )


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.RMSprop])
def test_a_replay_damps_the_rare_weights_as_a_newcomer_does(kind):
    gradients = [[2.0, 0.0, 0.0, 1.0]]
    miner = Training(20, gradients, kind, is_newcomer=True)
    validator = Training(90, gradients, kind).imitate(miner.history())
    assert miner.second_moments().min() > 0
    assert_close(validator.second_moments(), miner.second_moments())


def test_the_ranks_of_a_divided_model_use_the_level_of_the_whole_tensor():
    miner = Training(2000, [[1.0, 1.0, 10.0, 10.0]], torch.optim.RMSprop)
    first = Training(5, [[2.0, 2.0]], torch.optim.RMSprop)
    second = Training(5, [[20.0, 20.0]], torch.optim.RMSprop)
    first.imitate(miner.history(), add_up=lambda totals: totals + second.totals())
    assert_close(first.second_moments(), miner.second_moments()[:2])


@pytest.mark.parametrize("levels", [[], [1.7e308], [-1.7e308, 1.7e308], [0.0] * 3])
def test_no_report_makes_the_moments_infinite_or_zero(levels):
    validator = Training(9, [[1.0], [2.0]]).imitate((2**53 - 1, levels))
    assert validator.second_moments().log().isfinite().all()
    assert moments.steps_of(validator.optimizers) == 1 << 20


def test_the_mean_level_of_older_evidence_scales_all_tensors_alike():
    validator = Training(9, [[1.0], [0.0], [4.0]]).imitate((1 << 20, [math.log(0.04)]))
    assert_close(validator.second_moments(), torch.tensor([0.01, 0, 0.16]))


def test_a_report_is_finite_and_short_for_any_model():
    _, levels = Training(1, [[math.nan], [math.inf], [0.0], [1.0]] * 1000).history()
    assert len(levels) == 2048 and all(map(math.isfinite, levels))


def test_only_an_old_optimizer_keeps_momentum():
    kept = [moments.kept_momentum(steps) for steps in (0, 255, 256, -1)]
    assert kept == [0, 0, 0.5, 0.5] and moments.kept_momentum(256, step_size=4) == 0.25
