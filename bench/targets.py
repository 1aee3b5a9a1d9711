"""How fast Papilio is meant to be, beside what the runs of docs/benchmarks.md have measured."""

from collections.abc import Iterator
from typing import NamedTuple

KIB, MIB = 1 << 10, 1 << 20
_MPIS = ("mpich", "openmpi")


class Target(NamedTuple):
    case: str
    values: list[float]  # one for each size
    most: float
    unit: str = ""

    def line(self) -> list[str]:
        ends = dict.fromkeys(f"{end(self.values):.2f}" for end in (min, max))
        verdict = "met" if max(self.values) <= self.most else "missed"
        return [self.case, " to ".join(ends) + self.unit, f"{self.most:g}{self.unit}", verdict]


def _by_size(content: dict, key: str, first: int, last: int) -> dict[int, float]:
    """Of the comparison of a run's first backend with its second."""
    other = content["config"]["backends"][1]
    return {
        item["size"]: item[key]
        for item in content["comparisons"]
        if item["other"] == other and first <= item["size"] <= last
    }


def _ratios(content: dict, first: int, last: int) -> list[float]:
    return list(_by_size(content, "ratio", first, last).values())


def _small(results: dict) -> Iterator[Target]:
    native = {(row["ranks"], row["bytes"]): row["p50_us"] for row in results["native"]["rows"]}
    for ranks in (2, 4):
        one, other = (
            _by_size(results[f"{mpi}-small-{ranks}"], "other_p50", 8, 4 * KIB) for mpi in _MPIS
        )
        ratios = [native[ranks, size] / min(one[size], other[size]) for size in one]
        yield Target(f"8 B to 4 KiB without torch, {ranks} ranks / the better MPI", ratios, 1.5)
    times = _by_size(results["small-2"], "p50", 8, 4 * KIB)
    yield Target("up to 4 KiB through torch, 2 ranks", list(times.values()), 20, " us")


def _large(results: dict) -> Iterator[Target]:
    spans = (("64 KiB to 16 MiB", 64 * KIB, 16 * MIB, 0.9), ("64 MiB", 64 * MIB, 64 * MIB, 0.45))
    for label, first, last, most in spans:
        for ranks, suffix in ((2, "-2"), (4, ""), (8, "-8")):
            both = (_ratios(results[mpi + suffix], first, last) for mpi in _MPIS)
            ratios = [max(pair) for pair in zip(*both, strict=True)]
            yield Target(f"{label}, {ranks} ranks / the better MPI", ratios, most)
    yield Target("4 to 64 MiB over TCP / Gloo", _ratios(results["ucx"], 4 * MIB, 64 * MIB), 0.8)


def _others(results: dict) -> Iterator[Target]:
    for name in ("all-gather", "reduce-scatter", "all-to-all", "broadcast"):
        yield Target(f"{name} of 4 MiB / Gloo", _ratios(results[name], 4 * MIB, 4 * MIB), 0.45)
    strict = [1 / ratio for ratio in _ratios(results["strict"], 0, 64 * MIB)]
    yield Target("strict all-reduce / tolerant one", strict, 1.1)
    large = max(results["ddp"]["models"], key=lambda model: model["parameters"])
    shown = 1 - large["papilio"]["hidden"]
    yield Target("DDP, 100 M parameters: communication not hidden / all of it", [shown], 0.5)


def table(results: dict) -> list[list[str]]:
    """``results``: bench.json of each run by its name."""
    found = [*_small(results), *_large(results), *_others(results)]
    return [["case", "measured", "at most", ""], *(target.line() for target in found)]
