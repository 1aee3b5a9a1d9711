"""Compares the results of worth.py with their targets."""

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from bench.diloco import runs
from bench.diloco.worth_runs import SEEDS, SIZES, Trial, worth

Results = Mapping[str, runs.Result]
FINETUNED_LOSS = 3.932  # The plain mean reached 3.922.


class Row(NamedTuple):
    name: str
    values: Sequence[Sequence[float]]  # one list of the seeds' values for each figure
    targets: Sequence[float] = ()
    at_most: bool = False
    digits: int = 2

    @property
    def met(self) -> list[bool]:
        pairs = zip(map(statistics.mean, self.values), self.targets, strict=False)
        return [mean <= target if self.at_most else mean >= target for mean, target in pairs]

    def _text(self, seeds: Sequence[float]) -> str:
        spread = f" ± {(max(seeds) - min(seeds)) / 2:.{self.digits}f}"
        return f"{statistics.mean(seeds):.{self.digits}f}{spread * (max(seeds) > min(seeds))}"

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

    def relative(figure: Callable[[Trial], float]) -> list[list[float]]:
        return each("int2", lambda one: figure(one) / figure(one._replace(method="default")))

    def machines(trial: Trial) -> float:
        return worth(trial, results)

    def sent(trial: Trial) -> float:
        return results[trial.name]["bytes_per_round"]

    option = "`orthogonalize=True`"
    return [
        Row("Worth of 4 and 8 members, default options", each("default", machines), (2.2, 3.2)),
        Row("The same with `outer_momentum=0`, the plain mean", each("plain", machines)),
        Row(f"The same with {option}", each("orthogonalize", machines), (3.2, 4.8)),
        Row("The same with averaging at every step", each("ddp", machines)),
        Row(f"Worth of one machine with {option}", each("orthogonalize", machines, [1])),
        Row('Worth with `codec="int2"`, relative to int8', relative(machines), (0.9, 0.9)),
        Row("Bytes sent, relative to int8", relative(sent), (0.27, 0.27), True, 3),
    ]


def _time_ratio(race: runs.Result) -> float:
    """If torchft has not reached the loss, its shortest run bounds its time from below."""
    seconds = race["seconds"][race["rival"]]
    if seconds == math.inf:
        seconds = min(run["seconds"][-1] for name, run in race["runs"].items() if name != "papilio")
    return race["seconds"]["papilio"] / seconds


def judge(results: Results) -> list[Row]:
    ratios = [_time_ratio(results[f"race-seed{seed}"]) for seed in SEEDS]
    name = f"Time to a loss of {runs.RACE_LOSS} at 10 Mbit/s, relative to torchft"
    rows = [*pools("llama", results), Row(name, [ratios], [0.6], True)]
    if three := results.get("finetune-three"):
        name = "Held-out loss of the fine-tuned distilgpt2"
        rows.append(Row(name, [[three["loss"]]], [FINETUNED_LOSS], True, 3))
    return rows
