"""Every kind of training state arrives whole, or is named before the first fault."""

import argparse
import collections
import copy
import dataclasses
import enum
import pathlib
import random
import threading

import numpy as np
import pytest
import torch
from torch.optim import lr_scheduler

from papilio._state.replica import Replica
from papilio._state.snapshot import Received, Snapshot, unpack


class Phase(enum.Enum):
    DECAY = 2


@dataclasses.dataclass(frozen=True)
class Best:
    loss: float


class Holder:
    def __init__(self, value=None):
        self.value = value

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


@pytest.mark.parametrize(
    "value",
    [
        [
            np.float64(0.1),
            np.float32(0.1),
            np.bool_(True),
            np.arange(6).reshape(2, 3).T,
            np.zeros(0),
        ],
        [collections.deque([1.5], maxlen=3), {2}, (1, [2]), collections.OrderedDict(a=1)],
        [pathlib.Path("runs/\u00e4"), b"\0\n", b"", 1 << 80, float("-inf"), float("nan"), 1j],
        [Phase.DECAY, Best(0.5), argparse.Namespace(lr=1), torch.bfloat16, torch.Size([2])],
        [torch.eye(3).to_sparse().to_dense().T[1:], torch.tensor(True), torch.ones(1).expand(4)],
        {1: torch.ones(1), "1": torch.zeros(1), (1, 2): ["tensor", 0]},
    ],
)
def test_values_keep_their_types(value):
    assert repr(unpack(Snapshot({"x": value}).pack()).get("x")) == repr(value)


def make(*others, dtype=torch.float32, say=print):
    model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 7)).to(dtype)
    temperature = torch.nn.Parameter(torch.rand(()))
    optimizer = torch.optim.Adam([temperature, *model[1].parameters()])
    return Replica(model, [optimizer], others, [], say)


def transfer(donor, receiver):
    state = donor.snapshot(donor.parts())
    received = Received(state.description(), receiver.snapshot(receiver.parts()))
    received.write(0, state.read(0, state.nbytes))
    receiver.load(received, receiver.parts(), "the donor")
    assert receiver.digest() == donor.digest()


def test_later_groups_outside_parameters_and_master_weights():
    donor, receiver = make(dtype=torch.bfloat16), make(dtype=torch.bfloat16)
    (theirs,), (ours,) = donor.optimizers, receiver.optimizers
    theirs.add_param_group({"params": donor.model[0].parameters(), "lr": np.float64(0.3)})
    master = torch.rand(3)
    theirs.state[donor.model[0].bias] = {"step": torch.tensor(1.0), "master": master}
    transfer(donor, receiver)
    assert ours.param_groups[1]["params"][0] is receiver.model[0].weight
    assert ours.param_groups[0]["params"][0] == theirs.param_groups[0]["params"][0]
    assert torch.equal(ours.state[receiver.model[0].bias]["master"], master)


def test_a_nested_scheduler_stays_bound_to_its_own_optimizer():
    holders = Holder(), Holder()
    replicas = [make(holder) for holder in holders]
    for holder, replica in zip(holders, replicas, strict=True):
        holder.value = lr_scheduler.ExponentialLR(replica.optimizers[0], 0.5)
    holders[0].value.last_epoch = 9
    transfer(*replicas)
    assert holders[1].value.last_epoch == 9
    assert holders[1].value.optimizer is replicas[1].optimizers[0]


def test_generators_continue_alike():
    ours, theirs = ([random.Random(seed), np.random.default_rng(seed)] for seed in (1, 2))
    transfer(make(*theirs), make(*ours))
    assert [one.random() for one in ours] == [one.random() for one in theirs]


def test_what_cannot_travel_is_named_at_once():
    lines = []
    make(Holder(threading.Lock()), say=lines.append).discover()
    assert "Holder_0.value (lock) cannot be transferred" in lines[0]
    with pytest.raises(TypeError, match="cannot transfer a dict"):
        make({})


def test_one_copy_of_the_model_is_found_and_two_are_named():
    lines = []
    replica = make(say=lines.append)
    copies = [copy.deepcopy(replica.model) for _ in range(2)]
    assert replica.discover() == [] and "2 copies of the model" in lines[0]
    copies.pop()
    assert [replica.things[name] for name in replica.discover()] == copies


def test_a_description_cannot_create_objects():
    packed = Snapshot({"x": Best(1)}).pack().replace(b"test_state_kinds:Best", b"threading:Thread")
    with pytest.raises(ValueError, match="has not created"):
        unpack(packed).get("x")
