"""Parts of the DiLoCo tests' scripts, and the oracle for their results."""

import os
import signal

import pytest
import torch
from scripts import *  # noqa: F403 - the scripts use them
from scripts import results_of

import papilio
from papilio._diloco.model.newcomers import SecondMomentPrior

HEAD = "from diloco_scripts import *\nrounds = []\n"


class Tally(torch.nn.Module):
    """With SGD at rate 1, a step adds 1 to the given elements, whatever their values are."""

    def __init__(self, size=8):
        super().__init__()
        self.counts = torch.nn.Parameter(torch.zeros(size))

    def forward(self, where):
        return -self.counts[where].sum()


def tally(size=8, device="cpu"):
    model = Tally(size).to(device)
    return model, torch.optim.SGD(model.parameters(), 1.0)


def add(model, optimizer, where, factor=1.0):
    optimizer.zero_grad()
    (model(where) * factor).backward()
    optimizer.step()


def network(seed):
    torch.manual_seed(seed)
    layers = [torch.nn.Linear(8, 64), torch.nn.BatchNorm1d(64), torch.nn.Tanh()]
    model = torch.nn.Sequential(*layers, torch.nn.Linear(64, 8))
    return model, torch.optim.AdamW(model.parameters(), 0.01)


def sharded_if_possible(model, optimizer, rate):
    """A host with one rank keeps a plain model."""
    if int(os.environ["LOCAL_WORLD_SIZE"]) > 1:
        from torch.distributed.fsdp import fully_shard

        for module in (*list(model.children())[:1], model):
            fully_shard(module, mesh=papilio.host_mesh())
    return model, optimizer([one for one in model.parameters() if one.requires_grad], rate)


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


def whole_state(model):
    return {key: whole(value).tolist() for key, value in model.state_dict().items()}


def with_restarts(ranks, victims, source):
    for rank in ranks:
        rank.send("collective", source=HEAD + source)
    assert [ranks[victim].wait(60) for victim in victims] == [-signal.SIGKILL] * len(victims)
    for victim in victims:
        ranks.restart(victim)
        ranks[victim].send("collective", source=HEAD + source)
    return results_of([rank.receive() for rank in ranks])


def rare_weights_move_by(kind, is_newcomer, shape=(64, 128)):
    """The second step of rows with a hundredth of the others' gradients, relative to theirs."""
    weights = torch.nn.Parameter(torch.zeros(shape))
    optimizer = kind([weights], lr=0.01, weight_decay=0)
    SecondMomentPrior([optimizer], lambda: is_newcomer)
    for _ in range(2):
        before = weights.detach().clone()
        weights.grad = torch.ones(shape)
        weights.grad[shape[0] // 2 :] = 0.01
        optimizer.step()
    steps = weights.detach() - before
    return float(steps[-1].mean() / steps[0].mean())


def state_of(model):
    return [value.tolist() for value in model.state_dict().values()]


def counted(rounds, size):
    return [[one.samples.get(rank, 0) for rank in range(size)] for one in rounds]


def expected(samples, batches, rate=1.0, momentum=0.0):
    """The first elements of a Tally to which each rank has added at its own index."""
    outer = torch.zeros(len(batches), dtype=torch.float64)
    optimizer = torch.optim.SGD([outer], rate, momentum, nesterov=momentum > 0)
    for row in torch.tensor([row for row in samples if any(row)], dtype=torch.float64):
        outer.grad = -row / torch.tensor(batches) * row / row.sum()
        optimizer.step()
    return pytest.approx(outer.tolist(), rel=1e-4, abs=1e-3)


def default_steps(rounds, every):
    """The outer weights after rounds of (mean, steps of the fastest member, machines)."""
    start = ahead = fullest = 0
    for number, (mean, steps, machines) in enumerate(rounds):
        if steps:
            fullest = min(every, max(fullest, steps))
            momentum = min(1, number / 10) * min(0.9, 1 - machines**-0.5, fullest / (fullest + 5))
            used = ahead * min(1, steps / fullest)
            gain = momentum * (used + mean)
            start, ahead = start + mean + gain, ahead - used + gain
    return start - ahead


def expected_by_default(samples, batches, every, hosts=None, size=None):
    """``expected()`` for the default outer step. Ranks of one of the ``hosts`` share gradients."""
    hosts = torch.tensor(hosts or range(len(batches)))
    same = (hosts[:, None] == hosts).double()
    rounds = []
    for row in torch.tensor(samples, dtype=torch.float64):
        steps = row / torch.tensor(batches)
        mean = same @ (steps * row) / same.sum(1) / row.sum()
        rounds.append((mean, steps.max(), row.sum() / (same @ row).max()))
    return pytest.approx(default_steps(rounds, every)[:size].tolist(), rel=1e-4, abs=1e-3)


def expected_per_sample(samples, trained, every, size):
    """A Tally with one element per sample. ``trained`` has the samples of each rank's steps."""
    waiting, rounds = [list(steps) for steps in trained], []
    for row in samples:
        mean, most = torch.zeros(size, dtype=torch.float64), 0
        for count, steps in zip(row, waiting, strict=True):
            sent = []
            while sum(map(len, sent)) < count:
                sent.append(steps.pop(0))
                mean[sent[-1]] += count / sum(row)
            most = max(most, len(sent))
        rounds.append((mean, most, sum(row) / max(*row, 1)))
    assert not any(waiting), f"these steps have counted in no round: {waiting}"
    return pytest.approx(default_steps(rounds, every).tolist(), abs=1e-4)
