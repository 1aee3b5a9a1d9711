"""Parts of the short training scripts in the tests of ``attach()``."""

import os
import signal

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp  # noqa: F401 - the scripts use it
from cluster import wait_until
from timing import pause

import papilio

PREAMBLE = "from scripts import *\nmodel, optimizer = usual()\n"


def usual(width=8, device="cpu"):
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(8, width), torch.nn.Tanh(), torch.nn.Linear(width, 8))
    net.to(device)
    return torch.nn.parallel.DistributedDataParallel(net), torch.optim.AdamW(net.parameters(), 0.01)


def loss_at(model, step):
    inputs = torch.randn(4, 8, generator=torch.Generator().manual_seed(step * 9 + dist.get_rank()))
    inputs = inputs.to(next(model.parameters()).device)
    return (model(inputs) - inputs).square().mean()


def train(model, optimizer, step, factor=1.0):
    optimizer.zero_grad()
    (loss_at(model, step) * factor).backward()
    optimizer.step()


def weights(model):
    return torch.nn.utils.parameters_to_vector(model.parameters()).tolist()


def updates(optimizer):
    return int(next(iter(optimizer.state.values()))["step"])


def compute(seconds):
    pause(seconds, why="stands for computation")


def die_once(condition):
    if condition and "PAPILIO_REJOIN" not in os.environ:
        os.kill(os.getpid(), signal.SIGKILL)


def await_join_request():
    """Returns once a restarted or evicted rank has asked to join."""
    store = dist.distributed_c10d._get_default_store()._underlying_non_prefix_store
    wait_until(lambda: any("/join/" in key for key in store.list_keys()), 60, "a request to join")


_paced_steps = 0


def pace():
    """Lets a short job outlast the restart of a rank, after five steps without that rank."""
    global _paced_steps
    if papilio.last_report().view == 2:
        _paced_steps += 1
        if _paced_steps == 5:
            await_join_request()
        # The members find the request in the background, and admit the rank a few steps later.
        pause(min(1, 0.005 * _paced_steps**2), why="the interval at which members poll the store")


def with_restart(ranks, victim, source):
    """Runs a script in which the victim dies once, and returns the answers of all ranks."""
    for rank in ranks:
        rank.send("collective", source=PREAMBLE + source)
    assert ranks[victim].wait(60) == -signal.SIGKILL
    ranks.restart(victim)
    ranks[victim].send("collective", source=PREAMBLE + source)
    return [rank.receive() for rank in ranks]


def results_of(answers):
    assert all(answer.get("ok") for answer in answers), "".join(a.get("trace", "") for a in answers)
    return [answer["result"] for answer in answers]


def await_line(rank, text):
    wait_until(lambda: text in "".join(rank.errors), 40, f"{text!r} in the log")
