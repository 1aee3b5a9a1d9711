"""Derives from the dealt samples alone when a schedule must wait in ``job.batches()``."""

import itertools
from typing import NamedTuple


class Step(NamedTuple):
    epoch: int
    samples: int  # that the script was given
    planned: int  # samples of a step with all ranks


def waiting_steps(steps: list[Step], samples_per_epoch: int) -> set[int]:
    """A schedule advances when the data passes the end of a planned step, or of the epoch."""
    waiting = set()
    for _, numbered in itertools.groupby(enumerate(steps), lambda pair: pair[1].epoch):
        epoch = dict(numbered)
        # A rank was lost before it saw them, so they belong to the first step that is not full.
        unseen = max(0, samples_per_epoch - sum(step.samples for step in epoch.values()))
        start = 0
        for number, step in list(epoch.items())[:-1]:
            lost = min(unseen, step.planned - step.samples)
            unseen -= lost
            end = start + step.samples + lost
            if start // step.planned == end // step.planned:
                waiting.add(number)
            start = end
    return waiting
