"""Compares the results of worth.py with their targets."""

import math
import operator
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from bench.diloco import runs
from bench.diloco.worth_runs import DOUBLINGS, SEEDS, SIZES, SPARSE_SIZES, Trial, worth
from papilio._diloco.rules import noise

Results = Mapping[str, runs.Result]


class Row(NamedTuple):
    name: str
    values: Sequence[Sequence[float]]  # one list of the seeds' values for each figure
    targets: Sequence[float] = ()
    at_most: bool = False

    @property
    def met(self) -> list[bool]:
        pairs = zip(map(statistics.mean, self.values), self.targets, strict=False)
        return [mean <= target if self.at_most else mean >= target for mean, target in pairs]

    def _text(self, seeds: Sequence[float]) -> str:
        spread = f" ± {(max(seeds) - min(seeds)) / 2:.2f}"
        return f"{statistics.mean(seeds):.2f}{spread * (max(seeds) > min(seeds))}"

    @property
    def cells(self) -> list[str]:
        targets = " and ".join(dict.fromkeys(map(str, self.targets)))
        return [
            self.name,
            " and ".join(map(self._text, self.values)),
            targets and f"at {'most' if self.at_most else 'least'} {targets}",
            " and ".join(dict.fromkeys("met" if one else "**missed**" for one in self.met)),
        ]


def pools(workload: str, results: Results) -> list[Row]:
    def each(
        method: str, figure: Callable[[Trial], float], sizes: Sequence[int] = SIZES
    ) -> list[list[float]]:
        return [[figure(Trial(workload, method, n, seed=seed)) for seed in SEEDS] for n in sizes]

    def relative(method: str, figure: Callable[[Trial], float]) -> list[list[float]]:
        def ratio(trial: Trial) -> float:
            return figure(trial) / figure(trial._replace(method="default"))

        return each(method, ratio, [max(SIZES)])

    def machines(trial: Trial) -> float:
        return worth(trial, results)

    def sent(trial: Trial) -> float:
        return results[trial.name]["bytes_per_round"]

    option = "`orthogonalize=True`"
    return [
        Row("Speedup of 4 and 8 members, default options", each("default", machines), (2.0, 2.9)),
        Row("The same with `outer_momentum=0`, the plain mean", each("plain", machines)),
        Row(f"The same with {option}", each("orthogonalize", machines), (3.2, 4.8)),
        Row("The same with averaging at every step", each("ddp", machines)),
        Row(f"Speedup of one machine with {option}", each("orthogonalize", machines, [1])),
        Row("Speedup of 8 with newcomers, relative to none", relative("churn", machines), [0.85]),
        Row('Speedup of 8 with `codec="int2"`, relative to int4', relative("int2", machines)),
        Row("Its bytes, relative to int4", relative("int2", sent)),
    ]


def sparse(results: Results) -> list[Row]:
    def worths(method: str, size: int) -> list[float]:
        return [worth(Trial("llama", method, size, seed=seed), results) for seed in SEEDS]

    def relative(method: str, size: int) -> list[float]:
        return list(map(operator.truediv, worths("sparse", size), worths(method, size)))

    sizes = SPARSE_SIZES
    return [
        Row(
            'Speedup of 4 and 16 members with `codec="sparse"`',
            [worths("sparse", n) for n in sizes],
        ),
        Row("The same, relative to int4", [relative("default", n) for n in sizes], (0.75, 0.75)),
        Row(
            "Speedup of 16, relative to int4 with equal time on the link",
            [relative("longer", max(sizes))],
            [1.4],
        ),
    ]


def doublings(workload: str, results: Results) -> list[list[str]]:
    """Compares the gain that each pool's share of noise predicts with that of the next size."""
    trials = {n: [Trial(workload, "default", n, seed=seed) for seed in SEEDS] for n in DOUBLINGS}
    worths = {n: statistics.mean(worth(trial, results) for trial in trials[n]) for n in trials}
    rows = []
    for size, seeds in trials.items():
        share = statistics.mean(value for trial in seeds for value in results[trial.name]["noise"])
        gain = f"{worths[2 * size] / worths[size] - 1:.0%}" if 2 * size in worths else ""
        estimate = f"{noise.speedup(share) - 1:.0%}"
        rows.append([str(size), f"{worths[size]:.2f}", f"{share:.0%}", estimate, gain])
    return rows


def _time_ratio(race: runs.Result) -> float:
    """If torchft has not reached the loss, its shortest run bounds its time from below."""
    seconds = race["seconds"][race["rival"]]
    if seconds == math.inf:
        seconds = min(run["seconds"][-1] for name, run in race["runs"].items() if name != "papilio")
    return race["seconds"]["papilio"] / seconds


def judge(results: Results) -> list[Row]:
    ratios = [_time_ratio(results[f"race-seed{seed}"]) for seed in SEEDS]
    name = f"Time to a loss of {runs.RACE_LOSS} at 10 Mbit/s, relative to torchft"
    return [*pools("llama", results), Row(name, [ratios], [0.55], True)]
