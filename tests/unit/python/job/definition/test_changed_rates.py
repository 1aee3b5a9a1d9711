"""After a resume, a changed learning rate gives the rates of a schedule that began with it."""

import copy
import types

import pytest
import torch
from torch.optim import lr_scheduler as schedules

from papilio._job import setup
from papilio._job.definition.rates import ScriptRates
from papilio._state.replica import Replica


class OwnSchedule:
    def __init__(self, optimizer, _):
        self.optimizer = optimizer
        self.base_values = [float(group["lr"]) for group in optimizer.param_groups]
        self.count = 1

    def step(self):
        self.count += 1
        for group, base in zip(self.optimizer.param_groups, self.base_values, strict=True):
            group["lr"] = base / self.count

    def state_dict(self):
        return {"base_values": self.base_values, "count": self.count}

    def load_state_dict(self, state):
        vars(self).update(state)


class Plateau(schedules.ReduceLROnPlateau):
    def step(self):
        super().step(1.0)


def warm_cosine(optimizer, _):
    warm_up = schedules.LinearLR(optimizer, 0.1, total_iters=5)
    cosine = schedules.CosineAnnealingLR(optimizer, 20, 0.004)
    return schedules.SequentialLR(optimizer, [warm_up, cosine], [5])


SCHEDULES = {
    "none": lambda optimizer, rate: None,
    "steps": lambda optimizer, rate: schedules.StepLR(optimizer, 2, 0.5),
    "from 0": lambda optimizer, rate: schedules.LambdaLR(optimizer, lambda step: step / 20),
    "cosine": lambda optimizer, rate: schedules.CosineAnnealingLR(optimizer, 20, 0.004),
    "derived floor": lambda optimizer, rate: schedules.CosineAnnealingLR(optimizer, 20, rate / 10),
    "restarts": lambda optimizer, rate: schedules.CosineAnnealingWarmRestarts(optimizer, 6),
    "one cycle": lambda optimizer, rate: schedules.OneCycleLR(optimizer, [rate, 0.05], 30),
    "cyclic": lambda optimizer, rate: schedules.CyclicLR(optimizer, [rate, 0.05], 0.5, 4),
    "plateau": lambda optimizer, rate: Plateau(optimizer, patience=1, min_lr=0.002),
    "sequence": warm_cosine,
    "own": OwnSchedule,
}


class Script:
    """The second group's rate never changes. A ``late`` scheduler is created after the job."""

    def __init__(self, schedule, rate, late=False, kind=torch.optim.Adam):
        model = torch.nn.Linear(1, 1)
        groups = [{"params": [model.weight]}, {"params": [model.bias], "lr": 0.05}]
        self.optimizer = kind(groups, lr=rate)
        self.replica = Replica(model, [self.optimizer], [], [], print)
        self.create = lambda: SCHEDULES[schedule](self.optimizer, rate)
        self.scheduler = None
        if not late:
            self.add_scheduler()
        self.settings = setup.settings_of(self.replica, types.SimpleNamespace(norm_limit=1), True)

    def add_scheduler(self):
        self.scheduler = self.scheduler or self.create()
        if self.scheduler:
            self.replica.things["scheduler_0"] = self.scheduler

    def train(self, steps):
        self.add_scheduler()
        rates = []
        for _ in range(steps):
            rates += [float(group["lr"]) for group in self.optimizer.param_groups]
            self.optimizer.step()
            if self.scheduler:
                self.scheduler.step()
        return rates

    def resume(self, earlier):
        rates = ScriptRates(self.replica)
        self.optimizer.load_state_dict(copy.deepcopy(earlier.optimizer.state_dict()))
        if self.scheduler:
            self.scheduler.load_state_dict(copy.deepcopy(earlier.scheduler.state_dict()))
        rates.apply(earlier.settings, self.settings)


def check(schedule, stop, number=float, **options):
    earlier = Script(schedule, number(1 / 9), **options)
    earlier.train(stop)
    resumed = Script(schedule, number(1 / 30), **options)
    resumed.resume(earlier)
    if options.get("late"):  # the job then reads its checkpoint again
        resumed.add_scheduler()
        resumed.resume(earlier)
    expected = Script(schedule, number(1 / 30), **options).train(18)[2 * stop :]
    assert resumed.train(18 - stop) == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("stop", [3, 9])
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_schedule_continues_with_the_new_rate(schedule, stop):
    check(schedule, stop)


@pytest.mark.parametrize("schedule", ["steps", "from 0", "cosine", "one cycle", "sequence"])
def test_a_scheduler_may_be_created_after_the_job(schedule):
    check(schedule, 7, late=True)


@pytest.mark.parametrize("schedule", ["none", "cosine"])
@pytest.mark.parametrize("options", [{"number": torch.tensor}, {"kind": torch.optim.Adagrad}])
def test_a_tensor_and_an_optimizer_that_begins_with_a_state(schedule, options):
    check(schedule, 7, **options)


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_an_unchanged_script_keeps_the_rates_that_it_has_set_while_it_trained(schedule):
    earlier = Script(schedule, 1 / 9)
    earlier.train(7)
    earlier.optimizer.param_groups[0].update(lr=0.007, initial_lr=0.009)
    resumed = Script(schedule, 1 / 9)
    resumed.resume(earlier)
    assert resumed.train(9) == earlier.train(9)
