"""Measures what ``attach()`` costs a training; `make measure NAME=bench-attach` runs it.

check: the step time of a transformer in a job-driven loop with the check, beside plain DDP.
slow: the pace of three ranks beside a fourth that is three times slower, with default options.
"""

import statistics
import sys
import time
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import papilio

PAIRS = 80
COMPUTE, SLOW_STEPS = 0.1, 1200


def training(width: int, tokens: int) -> tuple[torch.nn.Module, torch.optim.Optimizer, Callable]:
    layers = (torch.nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0) for _ in range(4))
    model = DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters())

    def step() -> None:
        inputs = torch.randn(tokens // 8, 8, width)
        (model(inputs) - inputs.flip(0)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    return model, optimizer, step


def check(width: int, tokens: int) -> str:
    """Alternates single steps, so that both trainings see the same load on the machine."""
    model, optimizer, checked = training(width, tokens)
    job = papilio.attach(model, optimizer)
    steps = job.steps(PAIRS + 1)
    next(steps)
    plain = training(width, tokens)[2]
    pairs = []
    for _ in range(PAIRS):
        began = time.perf_counter()
        plain()
        between = time.perf_counter()
        checked()
        next(steps)
        pairs.append((between - began, time.perf_counter() - between))
    list(steps)
    job.close()
    size = sum(parameter.numel() for parameter in model.parameters())
    ratio = statistics.median(second / first for first, second in pairs)
    took = statistics.median(first for first, _ in pairs)
    return f"{size / 1e6:.1f} M parameters, {took * 1e3:.0f} ms per step: {ratio:.3f} times as long"


def slow() -> str:
    """The others' own pace is that of the steps without the slow rank, in the same run."""
    model = DistributedDataParallel(torch.nn.Linear(64, 64))
    optimizer = torch.optim.SGD(model.parameters())
    times, without = [], []
    for step in papilio.attach(model, optimizer).steps(SLOW_STEPS + 1):
        times.append(time.perf_counter())
        time.sleep(COMPUTE * (3 if dist.get_rank() == 3 else 1))
        model(torch.ones(64)).sum().backward()
        if step < SLOW_STEPS and 3 not in papilio.last_report().chunks[0].contributors:
            without.append(step)
        optimizer.step()
    if dist.get_rank() != 0:
        return ""
    own = statistics.mean([times[step + 1] - times[step] for step in without] or [COMPUTE])
    took = times[-1] - times[0]
    return (
        f"the others keep {own * SLOW_STEPS / took:.0%} of their own pace "
        f"({own * 1e3:.0f} ms per step) over {took:.0f} s"
    )


if __name__ == "__main__":
    torch.set_num_threads(1)
    dist.init_process_group("papilio")
    line = slow() if sys.argv[1] == "slow" else check(256, 512)
    if dist.get_rank() == 0:
        print(line)
    dist.destroy_process_group()
