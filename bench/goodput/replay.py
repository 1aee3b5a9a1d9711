"""Checks a final model against one process that trains on the batches that have counted."""

import math
from collections.abc import Iterable

import torch

from bench.goodput import workload
from bench.goodput.plan import Invalid

TOLERANCE = 1e-3  # One batch less in the last step of a day makes a difference of about 5e-3.


def train(steps: list[list[int]], width: int) -> torch.nn.ParameterList:
    torch.set_num_threads(1)  # On a busy machine, several threads mostly wait for each other.
    layers = workload.new_layers(width)
    optimizer = workload.new_optimizer(layers)
    for batches in steps:
        optimizer.zero_grad()
        samples = torch.cat([workload.read(batch, width) for batch in batches])
        workload.loss_of(layers, samples).backward()
        optimizer.step()
    return layers


@torch.no_grad()
def _distance(first: Iterable[torch.Tensor], second: Iterable[torch.Tensor]) -> float:
    return math.hypot(*(torch.dist(*pair) for pair in zip(first, second, strict=True)))


def check(final: Iterable[torch.Tensor], steps: list[list[int]], width: int) -> float:
    """Returns the difference, relative to the distance that the training has moved the weights."""
    expected = train(steps, width)
    error = _distance(final, expected) / _distance(workload.new_layers(width), expected)
    if not error <= TOLERANCE:  # also for NaN
        raise Invalid(f"the final model differs from its replay by {error:.1e}")
    return error
