"""The runs of worth.py, and how their losses become a number of machines."""

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from bench.diloco import runs

EVERY = runs.INT4_EVERY
STEPS = 1200  # of each member of a pool
DELAY = 4  # steps between a member's update and the arrival of the mean
LENGTHS = (1, 2, 4, 8)  # of one machine's runs, in units of STEPS
SIZES = (4, 8)
DOUBLINGS = (2, 4, 8, 16)  # the sizes on which the share of noise is checked
SPARSE_SIZES = (4, 16)
LONGER = 5  # times the sparse codec's seconds, which int4 needs with 20 Mbit/s up and 100 down
CHURN = 0.2  # the chance that a member loses its optimizer in a round
SEEDS = (0, 1)
RACES = {f"race-seed{seed}": seed for seed in SEEDS}
FIRST_RATE = 0.008
# The arguments of papilio.DiLoCo. With None, one process trains on all members' batches.
METHODS: dict[str, dict[str, Any] | None] = {
    "alone": None,
    "default": {},
    "orthogonalize": {"orthogonalize": True},
    "plain": {"outer_momentum": 0},
    "int2": {"codec": "int2"},
    "sparse": {"codec": "sparse"},
    "longer": {"every": LONGER * EVERY},
    "churn": {},
    "ddp": None,
}


class Trial(NamedTuple):
    workload: str
    method: str
    members: int = 1
    length: int = 1
    seed: int = 0

    @property
    def name(self) -> str:
        size = f"{self.length}x" if self.method == "alone" else self.members
        return f"{self.workload}-{self.method}-{size}-seed{self.seed}"

    @property
    def processes(self) -> int:
        return 1 if METHODS[self.method] is None else self.members

    @property
    def tuned_by(self) -> "Trial":
        """The trial whose learning rate this one takes. Nothing is tuned for a pool."""
        return self._replace(seed=0) if self.processes == 1 else Trial(self.workload, "alone")


def trials(workload: str) -> list[Trial]:
    kinds = [Trial(workload, "alone", length=length) for length in LENGTHS]
    kinds.append(Trial(workload, "orthogonalize"))
    kinds += [Trial(workload, "default", size) for size in DOUBLINGS]
    kinds += [Trial(workload, name, n) for name in ("orthogonalize", "plain", "ddp") for n in SIZES]
    kinds += [Trial(workload, name, max(SIZES)) for name in ("churn", "int2")]
    return [kind._replace(seed=seed) for seed in SEEDS for kind in kinds]


def sparse_trials(workload: str) -> list[Trial]:
    kinds = [Trial(workload, "alone", length=length) for length in LENGTHS]
    kinds += [Trial(workload, name, n) for name in ("default", "sparse") for n in SPARSE_SIZES]
    kinds.append(Trial(workload, "longer", max(SPARSE_SIZES)))
    return [kind._replace(seed=seed) for seed in SEEDS for kind in kinds]


def tune(loss_at: Callable[[float], float], first: float) -> dict[float, float]:
    """Extends a grid of learning rates with a factor of 2 until its best point is inside."""
    grid: dict[float, float] = {}
    best = first
    while missing := [rate for rate in (best, best / 2, best * 2) if rate not in grid]:
        loss = loss_at(missing[0])
        grid[missing[0]] = loss if math.isfinite(loss) else math.inf
        best = min(grid, key=grid.__getitem__)
    return grid


def steps_alone(loss: float, alone: Mapping[float, float]) -> float:
    """The steps that one machine needs for ``loss``, given its final loss for some steps.

    The loss is taken to be linear in the logarithm of the steps, also beyond the first and the
    last run.
    """
    pairs = list(itertools.pairwise(sorted(alone.items())))
    if not all(longer[1] < shorter[1] for shorter, longer in pairs):
        raise AssertionError(f"one machine's loss does not fall with more steps: {alone}")
    (short, high), (long, low) = next((pair for pair in pairs if loss >= pair[1][1]), pairs[-1])
    return short * (long / short) ** ((high - loss) / (high - low))


def worth(trial: Trial, results: Mapping[str, runs.Result]) -> float:
    """One machine's steps for the trial's final loss, divided by the steps that counted for it."""
    singles = (results[Trial(trial.workload, "alone", 1, n, trial.seed).name] for n in LENGTHS)
    alone = {one["steps"][-1]: one["losses"][-1] for one in singles}
    result = results[trial.name]
    return steps_alone(result["losses"][-1], alone) / result["steps"][-1]


def seconds_to(loss: float, seconds: Sequence[float], losses: Sequence[float]) -> float:
    """When a run first reached ``loss``, interpolated between two rounds. Infinite if never."""
    for (before, high), (after, low) in itertools.pairwise(zip(seconds, losses, strict=True)):
        if low <= loss < high:
            return before + (after - before) * (high - loss) / (high - low)
    return math.inf
