"""How fast Papilio is meant to be, beside what the runs of docs/benchmarks.md have measured."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

KIB, MIB = 1 << 10, 1 << 20
_MPIS = ("mpich", "openmpi")


class Target(NamedTuple):
    case: str
    values: list[float]  # one for each size
    most: float
    bare: Sequence[float] = ()  # the same of the baseline
    unit: str = ""

    def _figure(self, value: float) -> str:
        """With so many digits that a miss looks like one."""
        digits = 2
        while value > self.most >= round(value, digits):
            digits += 1
        return f"{value:.{digits}f}"

    def _span(self, values: Sequence[float]) -> str:
        if not values:
            return "-"
        return (
            " to ".join(dict.fromkeys(self._figure(end(values)) for end in (min, max))) + self.unit
        )

    def line(self) -> list[str]:
        missed = [size for size, value in enumerate(self.values) if value > self.most]
        verdict = "missed" if missed else "met"
        if 0 < len(missed) < len(self.values):
            verdict += f" at {len(missed)} of {len(self.values)} sizes"
        if missed and self.bare and all(self.bare[size] > self.most for size in missed):
            verdict += ", by the baseline too"
        most = f"{self.most:g}{self.unit}"
        return [self.case, self._span(self.values), most, self._span(self.bare), verdict]


def _times(content: dict, backend: str, first: int = 0, last: int = 64 * MIB) -> list[float]:
    rows = [row for row in content["results"] if row["backend"] == backend]
    return [row["stats"]["p50"] for row in rows if first <= row["size"] <= last]


def _over(these: list[float], those: list[float]) -> list[float]:
    return [one / other for one, other in zip(these, those, strict=True)]


def _ratios(content: dict, one: str, other: str, *sizes: int) -> list[float]:
    return _over(_times(content, one, *sizes), _times(content, other, *sizes))


def _small(results: dict) -> Iterator[Target]:
    for ranks in (2, 4):
        ratios = [row["ratio"][0] for row in results["latency"]["rows"] if row["ranks"] == ranks]
        yield Target(f"8 B to 4 KiB without torch, {ranks} ranks / the better MPI", ratios, 1.5)
    mine, bare = (_times(results["torch"], name) for name in ("papilio", "bare"))
    yield Target("up to 4 KiB through torch, 2 ranks", mine, 20, bare, " us")


def _beside_mpi(results: dict, suffix: str, name: str, *sizes: int) -> list[float]:
    return list(map(max, *(_ratios(results[mpi + suffix], name, mpi, *sizes) for mpi in _MPIS)))


def _large(results: dict) -> Iterator[Target]:
    spans = (("64 KiB to 16 MiB", 64 * KIB, 16 * MIB, 0.9), ("64 MiB", 64 * MIB, 64 * MIB, 0.45))
    for label, first, last, most in spans:
        for ranks, suffix in ((2, "-2"), (4, ""), (8, "-8")):
            mine = _beside_mpi(results, suffix, "papilio", first, last)
            bare = _beside_mpi(results, suffix, "bare", first, last)
            yield Target(f"{label}, {ranks} ranks / the better MPI", mine, most, bare)
    for ranks, run in ((2, "ucx-2"), (4, "ucx")):
        mine = _ratios(results[run], "papilio", "gloo", 4 * MIB)
        bare = _ratios(results[run], "bare_tcp", "gloo", 4 * MIB)
        yield Target(f"4 to 64 MiB over TCP, {ranks} ranks / Gloo", mine, 0.8, bare)


def _others(results: dict) -> Iterator[Target]:
    for name in ("all-gather", "reduce-scatter", "all-to-all", "broadcast"):
        ratios = _ratios(results[name], "papilio", "gloo", 4 * MIB)
        baseline = {"all-to-all": "bare", "broadcast": "bare_strict"}.get(name)
        bare = _ratios(results[name], baseline, "gloo", 4 * MIB) if baseline else []
        yield Target(f"{name} of 4 MiB / Gloo", ratios, 0.45, bare)
    mine = _ratios(results["strict"], "strict", "papilio")
    bare = _ratios(results["strict"], "bare_strict", "bare")
    yield Target("strict all-reduce / tolerant one", mine, 1.1, bare)
    large = max(results["ddp"]["models"], key=lambda model: model["parameters"])
    idle = max(1 - large["busy"], 0) * large["compute_ms"]
    least = max(1 - idle / large["papilio"]["communication_ms"], 0)
    case = "DDP, 100 M parameters: communication not hidden / total"
    yield Target(case, [1 - large["papilio"]["hidden"]], 0.5, [least])


def table(results: dict) -> list[list[str]]:
    """``results``: bench.json of each run by its name."""
    found = [*_small(results), *_large(results), *_others(results)]
    return [["case", "measured", "at most", "baseline", ""], *(target.line() for target in found)]
