"""Where the time of an all-reduce goes, without torch and Python: what `perf` sees in the rounds.

    python bench/breakdown.py [--ranks 2] [--bytes 4096] [--transport ucx] [--top 20]

Shares of the processor time that all ranks spend between the first rank's call and the last one's
result, printed and written to bench.json. Exit status 1: there is no perf, or it may not be used
here.
"""

import argparse
import bisect
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter

import tables
from native import PROGRAM, ROOT

from papilio.bench import environment
from papilio.bench.plots import size_label

# First match counts.
PARTS = [
    ("the benchmark", r"papilio::perf"),
    (
        "copies of payloads, with their checksums",
        r"rowsAhead|replaceRows|(?:[rR]ows|bands)<[^,>]*\)[12]|mem(?:cpy|move|set)",
    ),
    ("checks of payloads", r"(?:[rR]ows|bands)<[^,>]*\)0|[cC]hecksum"),
    (
        "sums, with their checksums",
        r"::(?:sum|divide|trade)\w*(?:Lines|Blocks|Rows|Bands|Floats)|::reduce[A-Z]\w+",
    ),
    ("allocation", r"malloc|_int_free|cfree|operator (?:new|delete)|tcache|unlink_chunk"),
    (
        "protocol (csrc/fault)",
        r"papilio::fault::|ContributorSet|papilio::Layout",
    ),
    ("lanes (csrc/shm_transport, csrc/control)", r"papilio::(?:shm|control|ucx)::|uc[pst]_"),
    ("engine, wire format (csrc/engine, csrc/core)", r"papilio::"),
    ("clocks and locks", r"clock_gettime|pthread_mutex|mutex_clocklock"),
]


def intervals(path: pathlib.Path) -> tuple[list, list]:
    """Begins and ends of the rounds, in seconds of the monotonic clock."""
    pairs = sorted(tuple(map(float, line.split())) for line in path.read_text().splitlines())
    return [begin for begin, _ in pairs], [end for _, end in pairs]


def part_of(symbol: str, library: str) -> str:
    if "kernel" in library:
        return "the kernel"
    return next((part for part, words in PARTS if re.search(words, symbol)), "other")


def samples(text: str, begins: list, ends: list):
    """(symbol, library) of each sample within a round; ``text``: lines of perf script."""
    for line in text.splitlines():
        found = re.match(r"\s*(\d+\.\d+):\s+[0-9a-f]+\s+(.*) \((.*)\)$", line)
        if found is None:
            continue
        when = float(found[1])
        place = bisect.bisect_right(begins, when) - 1
        if place >= 0 and when <= ends[place]:
            yield found[2], found[3]


def table(seen: Counter) -> list:
    """What each part took; ``seen``: how often each (symbol, library) was."""
    parts: Counter = Counter()
    for (symbol, library), count in seen.items():
        parts[part_of(symbol, library)] += count
    shares = [[part, f"{count / seen.total():.0%}"] for part, count in parts.most_common()]
    return [["part", "share of the processors' time"], *shares]


def record(options, folder: pathlib.Path) -> Counter:
    """How often each (symbol, library) was seen. Raises RuntimeError with what perf said."""
    spans, data = folder / "spans", folder / "perf.data"
    name = f"allreduce/{options.transport}/ranks:{options.ranks}/bytes:{options.bytes}/"
    command = ["perf", "record", "-q", "-k", "CLOCK_MONOTONIC", "-F", "4000", "-o", str(data)]
    command += [str(PROGRAM), f"--benchmark_filter={name}"]
    command += [f"--benchmark_min_time={options.seconds}"]
    variables = os.environ | {"PAPILIO_PERF_SPANS": str(spans)}
    done = subprocess.run(command, env=variables, capture_output=True, text=True)
    if done.returncode != 0 or not spans.exists():
        raise RuntimeError(done.stderr.strip() or f"there is no benchmark {name}")
    print(done.stdout.strip().splitlines()[-1])
    script = ["perf", "script", "-i", str(data), "-F", "time,ip,sym,dso", "--ns"]
    text = subprocess.run(script, capture_output=True, text=True, check=True).stdout
    return Counter(samples(text, *intervals(spans)))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--bytes", type=int, default=4096)
    parser.add_argument("--transport", choices=["auto", "ucx"], default="auto")
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--top", type=int, default=0, metavar="N", help="the N busiest functions")
    parser.add_argument("--output-dir", type=pathlib.Path, default=ROOT / "build" / "breakdown")
    options = parser.parse_args()
    facts = environment.collect()
    if shutil.which("perf") is None:
        print("breakdown: 'perf' is missing (Debian package linux-perf)", file=sys.stderr)
        return 1
    try:
        with tempfile.TemporaryDirectory() as folder:
            seen = record(options, pathlib.Path(folder))
    except (RuntimeError, subprocess.CalledProcessError) as error:
        print(f"breakdown: {error}", file=sys.stderr)
        return 1
    lines = table(seen)
    size = size_label(options.bytes)
    tables.keep(options.output_dir, facts, f"{size}, {options.ranks} ranks on one host", lines)
    for (symbol, library), count in seen.most_common(options.top):
        print(f"{count / seen.total():6.1%}  {symbol[:90]} ({os.path.basename(library)})")
    return 0


if __name__ == "__main__":
    sys.exit(main())
