"""How fast Papilio is meant to be, beside what the runs of docs/benchmarks.md have measured."""

import contextlib
from collections.abc import Iterator, Sequence
from statistics import fmean
from typing import NamedTuple

from runs import MPIS

KIB, MIB = 1 << 10, 1 << 20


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
    return list(map(max, *(_ratios(results[mpi + suffix], name, mpi, *sizes) for mpi in MPIS)))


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


def _traffic(results: dict) -> Iterator[Target]:
    (row,) = (row for row in results["host-bytes"]["results"] if row["backend"] == "papilio")
    share = max(row["sent_bytes"]) / row["size"]
    yield Target("bytes that a host sends, 2 hosts x 4 ranks / the tensor", [share], 1.1)


def _step_between_hosts(results: dict) -> Iterator[Target]:
    (model,) = results["ddp-hosts"]["models"]
    case = "DDP step, 2 hosts x 2 ranks, 1 Gbit/s, 100 M parameters / Gloo"
    yield Target(case, [model["ratio"][0]], 0.75)


def _asynchronous(results: dict) -> Iterator[Target]:
    for size, most in ((25 * MIB, 0.7), (MIB, 1.0)):
        for ranks in (2, 4):
            ratio = max(
                _ratios(results[f"async-{mpi}-{ranks}"], "papilio", mpi, size, size) for mpi in MPIS
            )
            case = f"asynchronous, {size // MIB} MiB, {ranks} ranks / the better MPI"
            yield Target(case, ratio, most)


def _busiest_thread(results: dict) -> Iterator[Target]:
    for lane, where, most in (("shm", "within a host", 0.4), ("ucx", "over UCX", 0.6)):
        ratio = results["threads"]["ratios"][lane][0]
        yield Target(f"busiest thread's CPU time, 25 MiB {where} / Gloo", [ratio], most)


def _restarts(results: dict) -> Iterator[Target]:
    periods = results["restarts"]["periods"]
    rates = {name: fmean(period["rate"] for period in found) for name, found in periods.items()}
    for name, label in (("torchft", "torchft"), ("gloo", "Gloo with checkpoints")):
        case = f"samples per second with a kill every minute: {label} / Papilio"
        yield Target(case, [rates[name] / rates["papilio"]], 1)


class _NotMeasured(Exception):
    """A run has no result. Unlike a KeyError, this does not indicate a malformed one."""


class _Results(dict):
    def __missing__(self, name: str) -> dict:
        raise _NotMeasured(name)


def table(results: dict) -> list[list[str]]:
    """``results``: bench.json of each run by its name. Targets that lack a run are left out."""
    lines = [["case", "measured", "at most", "baseline", ""]]
    parts = (_traffic, _step_between_hosts, _asynchronous, _busiest_thread, _restarts)
    for part in (*parts, _small, _large, _others):
        with contextlib.suppress(_NotMeasured):
            for target in part(_Results(results)):
                lines.append(target.line())
    return lines
