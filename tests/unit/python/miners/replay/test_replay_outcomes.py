"""What replays find where they are least certain: a tiny CNN, small batches and short rounds."""

import collections
import copy
import functools
import random

import pytest
import tiers
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from papilio._miners.replay import similarity, verification
from papilio._miners.replay.verification import WARM_UP_STEPS, Run
from papilio._miners.rules import audits

STEPS, ROUNDS = 10, 30


@pytest.fixture(autouse=True)
def _one_thread():
    """Beside other tests, torch's threads would spend minutes waiting for each other."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def batches(count):
    centres = torch.randn(10, 1, 8, 8, generator=torch.Generator().manual_seed(0)) / 2
    labels = torch.randint(10, (count, 16))
    images = centres[labels] + torch.randn(count, 16, 1, 8, 8)
    return list(zip(images, labels, torch.randint(1 << 30, (count,)).tolist(), strict=True))


def quotients(create_optimizer, dropout):
    """Returns those of each behaviour, without the void ones."""
    first = [nn.Conv2d(1, 8, 3, padding=1), nn.BatchNorm2d(8), nn.ReLU(), nn.MaxPool2d(2)]
    model = nn.Sequential(*first, nn.Flatten(), nn.Linear(128, 32), nn.ReLU(), nn.Dropout(dropout))
    parameters = list(model.append(nn.Linear(32, 10)).parameters())
    blocks = similarity.draw_blocks([one.shape for one in parameters], random.Random(0))

    def train(start, state, some, device=0):
        vector_to_parameters(start.clone(), parameters)
        optimizer = create_optimizer(parameters)
        optimizer.load_state_dict(copy.deepcopy(state or optimizer.state_dict()))
        for images, labels, seed in some:
            optimizer.zero_grad()
            with torch.random.fork_rng(devices=[]):
                torch.default_generator.manual_seed(seed + device)
                nn.functional.cross_entropy(model(images), labels).backward()
            optimizer.step()
        return parameters_to_vector(parameters).detach() - start, optimizer.state_dict()

    def directions(update):
        return similarity.excerpt(blocks, [update[one.place] for one in blocks])

    def judge(update, run):
        runs = verification.verify(directions(update), STEPS, trial=False)
        try:
            kind = next(runs)
            while True:
                kind = runs.send(run(kind))
        except StopIteration as end:
            return end.value

    def replay(start, state, claimed, kind):
        state = train(start, None, batches(WARM_UP_STEPS))[1] if kind == Run.CONTROL else state
        data = batches(STEPS) if kind == Run.OTHERS else claimed
        return directions(train(start, state, data, device=kind == Run.RESEEDED)[0])

    outer = parameters_to_vector(parameters).detach()
    of_miner = of_validator = None
    found = collections.defaultdict(list)
    for _ in range(ROUNDS):
        claimed = batches(STEPS)
        updates = {"honest on another device": train(outer, of_miner, claimed, device=2)[0]}
        update, of_miner = train(outer, of_miner, claimed)
        own, of_validator = train(outer, of_validator, batches(STEPS))
        updates["honest"] = update
        updates["noise"] = torch.randn_like(update) * update.std()
        updates["inflated"] = 8 * update
        updates["shrunk"] = update / 30
        updates["aimed at a label"] = torch.cat([update[:-1], 10 * update.abs().max()[None]])
        run = functools.cache(functools.partial(replay, outer, of_validator, claimed))
        for name, sent in updates.items():
            if (quotient := judge(sent, run)) is not None:
                found[name].append(quotient)
        outer = outer + (update + own) / 2
    return found


ADAM = functools.partial(torch.optim.AdamW, lr=2e-3)
SGD = functools.partial(torch.optim.SGD, lr=0.02, momentum=0.9)


@pytest.mark.parametrize(
    ("optimizer", "dropout"),
    tiers.cases([(ADAM, 0), (SGD, 0), (ADAM, 0.1), (ADAM, 0.5)], ci=[(ADAM, 0.1)]),
)
def test_honest_work_never_fails_and_false_work_never_passes(optimizer, dropout):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        found = quotients(optimizer, dropout)
    assert len(found["honest"]) >= 0.9 * ROUNDS, "the audits are void"
    assert len(found["honest on another device"]) >= 0.9 * ROUNDS or dropout == 0.5
    for name, values in found.items():
        assert all((value >= audits.MARK) == ("honest" in name) for value in values), (name, values)


@pytest.mark.parametrize(
    ("steps", "control", "honest", "half", "other_data"),
    [
        (50, 0.098, 0.092, 0.068, 0.016),
        (200, 0.077, 0.076, 0.043, -0.005),
        (200, 0.077, 0.071, 0.051, 0.003),
    ],
)
def test_weak_evidence_pays_honest_work_and_accuses_nobody(
    steps, control, honest, half, other_data
):
    """The agreements were measured on a GPT of 110,000 parameters with a dropout of 0.2."""
    found = [
        verification.quotient(one, control, 93_000, steps) for one in (honest, half, other_data)
    ]
    assert audits.credit(found[0]) > 0.9 and found[1:] == [None, None]
