"""What attach() finds by itself: the optimizer in a wrapper, schedules, gradient scalers."""

import pytest
import torch
from torch.optim import lr_scheduler

from papilio._state.companions import forgotten, innermost

pytestmark = pytest.mark.quick


class Wrapped(torch.optim.Optimizer):
    """As Accelerate wraps one: an Optimizer by its class, whose own parts were never set up."""

    def __init__(self, optimizer):
        self.optimizer = optimizer


class Holder:
    """As frameworks wrap schedulers."""

    def __init__(self, scheduler):
        self.scheduler = scheduler


def make(number: int = 1) -> list:
    return [torch.optim.SGD([torch.nn.Parameter(torch.zeros(3))], lr=1.0) for _ in range(number)]


def test_the_optimizer_within_wrappers():
    (optimizer,) = make()
    assert innermost(optimizer) is optimizer
    assert innermost(Wrapped(Wrapped(optimizer))) is optimizer


def test_a_schedule_counts_for_the_optimizer_it_works_on():
    mine, other = make(2)
    schedules = [lr_scheduler.StepLR(optimizer, 5) for optimizer in (mine, other)]
    assert forgotten([mine], []) == schedules[:1]
    assert forgotten([mine], schedules) == []
    assert forgotten([mine], [Holder(schedules[0])]) == []
    assert forgotten([mine], [[Holder({"of": schedules[0]})]]) == []


def test_of_a_chain_only_the_whole_is_named():
    (optimizer,) = make()
    parts = [lr_scheduler.ConstantLR(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.9)]
    chain = lr_scheduler.SequentialLR(optimizer, parts, milestones=[3])
    assert forgotten([optimizer], []) == [chain]
    assert forgotten([optimizer], [chain]) == []


def test_a_gradient_scaler_that_is_on():
    (optimizer,) = make()
    scalers = [torch.amp.GradScaler("cpu", enabled=on) for on in (True, False)]
    assert forgotten([optimizer], []) == scalers[:1]
    assert forgotten([optimizer], scalers) == []
