"""Small all-reduces back to back without torch: engine and lanes beside MPICH and Open MPI.

    python bench/latency.py [--turns 7] [--peers build/peers] [--output-dir build/latency]

All three take turns, each turn with new processes. Prints one table and writes bench.json. Exit
status 1: a program is not there or failed; `make benchmarks` gets all that it needs.
"""

import argparse
import itertools
import json
import pathlib
import statistics
import subprocess
import sys
from collections import defaultdict

import native
import tables
from document import microseconds

from papilio.bench import environment, mpi
from papilio.bench.plots import size_label
from papilio.bench.stats import ratio_of_medians

RANKS = (2, 4)
SIZES = (8, 4 << 10)
SECONDS = 0.05  # of one turn and size, at least
LIMIT = 120  # seconds for one turn of an MPI


def of_papilio(ranks: int) -> list[float]:
    """Microseconds per call, for each size."""
    names = (f"allreduce/auto/ranks:{ranks}/bytes:{size}" for size in SIZES)
    return [native.measure(name, SECONDS)[0]["back_to_back_us"] for name in names]


def of_mpi(name: str, peers: str, ranks: int) -> list[float]:
    """The same. Raises RuntimeError with what the ranks said."""
    program = pathlib.Path(__file__).with_name("latency_rank.py")
    variables = [f"LD_PRELOAD={mpi.library(name, peers)}", f"PYTHONPATH={mpi.folder(name, peers)}"]
    command = [*mpi.launcher(name, peers, ranks), "env", *variables, sys.executable, str(program)]
    done = subprocess.run(
        [*command, *map(str, SIZES)], capture_output=True, text=True, timeout=LIMIT
    )
    if done.returncode != 0:
        raise RuntimeError(f"{name}: {done.stderr.strip() or f'exit status {done.returncode}'}")
    return json.loads(done.stdout)


def row(ranks: int, size: int, times: dict[str, list[float]]) -> dict:
    """``times``: of each turn, by whose they are."""
    medians = {name: statistics.median(values) for name, values in times.items()}
    better = min(mpi.NAMES, key=medians.__getitem__)
    pairs = [mine / other for mine, other in zip(times["papilio"], times[better], strict=True)]
    return {"ranks": ranks, "bytes": size, "ratio": ratio_of_medians(pairs, [1], 1)} | medians


def table(rows: list[dict]) -> list[list[str]]:
    lines = [["ranks", "size", "papilio", *mpi.NAMES, "ratio to the better one"]]
    for one in rows:
        took = [microseconds(one[name]) for name in ("papilio", *mpi.NAMES)]
        ratio = "{:.2f} ({:.2f} to {:.2f})".format(*one["ratio"])
        lines.append([str(one["ranks"]), size_label(one["bytes"]), *took, ratio])
    return lines


def measure(turns: int, peers: str) -> list[dict]:
    times: dict[tuple[int, int], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for ranks, _, name in itertools.product(RANKS, range(turns), ("papilio", *mpi.NAMES)):
        took = of_papilio(ranks) if name == "papilio" else of_mpi(name, peers, ranks)
        for size, one in zip(SIZES, took, strict=True):
            times[ranks, size][name].append(one)
    return [row(*case, found) for case, found in times.items()]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--turns", type=int, default=7)
    parser.add_argument("--peers", default=str(native.ROOT / "build/peers"))
    parser.add_argument("--output-dir", type=pathlib.Path, default=native.ROOT / "build/latency")
    options = parser.parse_args()
    if options.turns < 1:
        parser.error("--turns is at least 1")
    facts = environment.collect()
    try:
        rows = measure(options.turns, options.peers)
    except (RuntimeError, ValueError, subprocess.TimeoutExpired) as error:
        print(f"latency: {error}", file=sys.stderr)
        return 1
    place = "processes " + environment.place(None)
    tables.keep(options.output_dir, facts, place, table(rows), rows=rows)
    return 0


if __name__ == "__main__":
    sys.exit(main())
