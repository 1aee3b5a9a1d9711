"""What checksums of payloads add to all-reduces, without torch and Python (papilio_perf).

    python bench/native.py --checksums [--seconds 1] [--output-dir build/native]

Prints one table and writes bench.json.
Exit status 1: the program is not there or failed. `make bench-perf` builds it and has more rows.
"""

import argparse
import json
import pathlib
import subprocess
import sys

import tables
from document import microseconds

from papilio.bench import environment
from papilio.bench.plots import size_label

ROOT = pathlib.Path(__file__).resolve().parent.parent
PROGRAM = ROOT / "build" / "release" / "papilio_perf"


def measure(name: str, seconds: float) -> list:
    """Google Benchmark's results. Raises RuntimeError with what the program said."""
    command = [str(PROGRAM), f"--benchmark_filter=^{name}/", f"--benchmark_min_time={seconds}"]
    try:
        done = subprocess.run(
            [*command, "--benchmark_format=json"], capture_output=True, text=True, check=True
        )
    except FileNotFoundError:
        raise RuntimeError(f"there is no {PROGRAM}; `make bench-perf` builds it") from None
    except subprocess.CalledProcessError as error:
        raise RuntimeError(error.stderr.strip() or f"exit status {error.returncode}") from None
    if not done.stdout.strip():
        raise RuntimeError(f"{PROGRAM} has no {name}; --benchmark_list_tests shows what it has")
    results = json.loads(done.stdout)["benchmarks"]
    for result in results:
        if result.get("error_occurred"):
            raise RuntimeError(f"{result['name']}: {result['error_message']}")
    return results


def arguments(result: dict) -> dict:
    """The numbers in a name like allreduce/auto/ranks:2/bytes:8/manual_time."""
    pairs = (part.split(":") for part in result["name"].split("/") if ":" in part)
    return {key: int(value) for key, value in pairs}


def _start(result: dict) -> list:
    of = arguments(result)
    return [str(of["ranks"]), size_label(of["bytes"])]


def costs(results: list) -> list:
    lines = [["ranks", "size", "p50 with checksums", "without", "cost", "share"]]
    for one in results:
        much = [microseconds(one[key]) for key in ("with_us", "without_us", "cost_us")]
        lines.append([*_start(one), *much, f"{one['cost_percent']:.1f}%"])
    return lines


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--checksums", action="store_true", required=True, help="what they cost")
    parser.add_argument("--seconds", type=float, default=1, help="at least, for each row (1)")
    parser.add_argument("--output-dir", type=pathlib.Path, default=ROOT / "build" / "native")
    options = parser.parse_args()
    facts = environment.collect()
    try:
        results = measure("checksums", options.seconds)
    except RuntimeError as error:
        print(f"native: {error}", file=sys.stderr)
        return 1
    place = "processes " + environment.place(None)
    rows = [result | arguments(result) for result in results]
    tables.keep(options.output_dir, facts, place, costs(results), rows=rows)
    return 0


if __name__ == "__main__":
    sys.exit(main())
