"""Compares the result of soak.py with its targets."""

import itertools
import math
import statistics
from typing import NamedTuple

from bench.diloco.runs import Result

RETURN_SECONDS = 30
SHARE_COUNTED = 28 / 32
LOSS_RISE = 0.05  # Random weights would raise the loss by more than 3.


class Figure(NamedTuple):
    name: str
    value: str
    target: str
    met: bool

    @property
    def text(self) -> str:
        return self.value if self.met else f"{self.value}, **target missed**"


def judge(result: Result) -> list[Figure]:
    counted, returns, losses = result["counted"], result["returns"], result["losses"]
    median, least = statistics.median(counted), int(SHARE_COUNTED * result["members"])
    lowest = itertools.accumulate(losses, min)
    rise = max(loss - low for loss, low in zip(losses, lowest, strict=True))
    return [
        Figure(
            "Members that counted in a round",
            f"median {median:g}, minimum {min(counted)}, in {len(counted)} rounds",
            f"a median of at least {least}",
            median >= least,
        ),
        Figure(
            "Time from a kill to counting again",
            f"median {statistics.median(returns):.1f} s, maximum {max(returns):.1f} s",
            f"at most {RETURN_SECONDS} s",
            max(returns) <= RETURN_SECONDS,
        ),
        Figure(
            "Held-out loss",
            f"from {losses[0]:.2f} to {losses[-1]:.2f}, at most {rise:.3f} above its best so far",
            f"falls, and rises by at most {LOSS_RISE}",
            all(map(math.isfinite, losses)) and rise <= LOSS_RISE and losses[-1] < losses[0],
        ),
        Figure(
            "Restarts",
            f"{result['restarts']} after {len(returns)} kills",
            "one per kill",
            result["restarts"] == len(returns),
        ),
    ]
