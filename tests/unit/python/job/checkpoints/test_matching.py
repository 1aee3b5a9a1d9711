"""A resume matches the optimizer's state by name, and logs or refuses what the script changed."""

import pytest
import torch
from torch import nn

from papilio._job import setup
from papilio._job.checkpoints import matching
from papilio._job.settings import Settings
from papilio._state.replica import Replica
from papilio._state.snapshot import unpack

pytestmark = pytest.mark.quick

SETTINGS = Settings(60.0, (), None, 10.0, 60.0, None, None, 2)


class Script:
    def __init__(self, order="ab", groups=("ab",), frozen="", others=lambda _: [], kind="Adam"):
        self.model = nn.ModuleDict({name: nn.Linear(2, 2, bias=False) for name in order})
        for name in frozen:
            self.model[name].requires_grad_(False)
        parameters = [[self.model[n].weight for n in order if n in group] for group in groups]
        self.optimizer = getattr(torch.optim, kind)([{"params": one} for one in parameters])
        self.said = []
        self.replica = Replica(self.model, [self.optimizer], others(self), [], self.said.append)
        self.settings = setup.settings_of(self.replica, SETTINGS, with_schedules=False)

    def train(self):
        (self.model["a"].weight.sum() + 2 * self.model["b"].weight.sum()).backward()
        self.optimizer.step()
        return self

    def resume(self, earlier):
        stored = unpack(earlier.replica.snapshot(earlier.replica.parts(runtime=False)).pack())
        edits = matching.Edits(earlier.settings, self.settings)
        self.replica.load(stored, matching.parts_to_resume(self.replica, edits), "the checkpoint")
        edits.report(self.said.append)
        return self

    def moments(self):
        states = {name: self.optimizer.state.get(self.model[name].weight) for name in "ab"}
        return {name: round(float(one["exp_avg"][0, 0]), 3) for name, one in states.items() if one}


def scheduler(script):
    return [torch.optim.lr_scheduler.StepLR(script.optimizer, 10)]


def test_the_moments_follow_their_layers():
    resumed = Script(order="ba").resume(Script().train())
    assert resumed.moments() == {"a": 0.1, "b": 0.2} and not resumed.said


def test_what_a_script_has_changed_while_it_trained_stays():
    earlier = Script(groups=["a"], frozen="b")
    earlier.model["b"].requires_grad_(True)
    earlier.optimizer.add_param_group({"params": [earlier.model["b"].weight], "lr": 0.5})
    resumed = Script(groups=["a"], frozen="b").resume(earlier.train())
    assert resumed.model["b"].weight.requires_grad and resumed.moments() == {"a": 0.1, "b": 0.2}
    assert resumed.optimizer.param_groups[1]["lr"] == 0.5 and not resumed.said


@pytest.mark.parametrize("groups", [["ab"], ["a", "b"]])
def test_a_layer_that_the_script_has_unfrozen_trains(groups):
    resumed = Script(groups=groups).resume(Script(groups=["a"], frozen="b").train())
    assert resumed.moments() == {"a": 0.1} and "the script trains b.weight" in resumed.said[-1]
    assert resumed.train().moments() == {"a": 0.19, "b": 0.2}


def test_a_group_that_the_script_has_frozen_and_removed_stays_away():
    resumed = Script(groups=["a"], frozen="b").resume(Script(groups=["a", "b"]).train())
    assert len(resumed.optimizer.param_groups) == 1 and not resumed.model["b"].weight.requires_grad


@pytest.mark.parametrize(
    ("before", "now", "words"),
    [
        ({}, {"groups": ["a", "b"]}, "Keep each parameter in its group"),
        ({}, {"groups": ["a"]}, "no parameter group holds b.weight"),
        ({}, {"kind": "SGD"}, "was Adam"),
        (
            {"groups": ["a"], "others": scheduler},
            {"groups": ["a", "b"], "others": scheduler},
            "the stored schedule has a rate for each",
        ),
        (
            {},
            {"order": "ba", "others": lambda script: [torch.optim.SGD(script.model.parameters())]},
            "only by their order",
        ),
    ],
)
def test_what_cannot_be_matched_is_refused(before, now, words):
    earlier = Script(**before).train()
    with pytest.raises(matching.Misfit, match=words):
        Script(**now).resume(earlier)
