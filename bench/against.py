"""This checkout beside another commit: all-reduces without torch (papilio_perf), taking turns.

    python bench/against.py OTHER_CHECKOUT [--turns 9] [--bytes 4096 ...] [--ranks 2 ...]

Both have built it (`make bench-perf`). A ratio below 1 means that this checkout is faster.
"""

import argparse
import itertools
import pathlib
import statistics
import sys

import native
import tables
from document import microseconds

from papilio.bench import environment
from papilio.bench.plots import size_label
from papilio.bench.stats import ratio_of_medians

SECONDS = 0.15  # of one turn, at least


def compare(name: str, other: pathlib.Path, turns: int) -> list[str]:
    """Each turn has new processes: where their memory comes to lie decides much of their speed."""
    here: list[float] = []
    there: list[float] = []
    for turn in range(turns):
        both = [(native.PROGRAM, here), (other, there)]
        for program, times in reversed(both) if turn % 2 else both:
            times.append(native.measure(name, SECONDS, program)[0]["p50_us"])
    ratio, low, high = ratio_of_medians([a / b for a, b in zip(here, there, strict=True)], [1], 1)
    medians = [microseconds(statistics.median(times)) for times in (here, there)]
    return [*medians, f"{ratio:.2f} ({low:.2f} to {high:.2f})"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("other", type=pathlib.Path, metavar="OTHER_CHECKOUT")
    parser.add_argument("--turns", type=int, default=9)
    parser.add_argument("--bytes", type=int, nargs="+", default=[4 << 10, 1 << 20, 64 << 20])
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4, 8])
    parser.add_argument("--transport", choices=("auto", "ucx"), default="auto")
    parser.add_argument("--output-dir", type=pathlib.Path, default=native.ROOT / "build/against")
    options = parser.parse_args()
    if options.turns < 1:
        parser.error("--turns is at least 1")
    other = options.other / native.PROGRAM.relative_to(native.ROOT)
    facts = environment.collect()
    lines = [["ranks", "size", "p50 here", "p50 there", "ratio"]]
    try:
        for size, ranks in itertools.product(options.bytes, options.ranks):
            name = f"allreduce/{options.transport}/ranks:{ranks}/bytes:{size}"
            lines.append([str(ranks), size_label(size), *compare(name, other, options.turns)])
    except RuntimeError as error:
        print(f"against: {error}", file=sys.stderr)
        return 1
    tables.keep(options.output_dir, facts, "processes " + environment.place(None), lines)
    return 0


if __name__ == "__main__":
    sys.exit(main())
