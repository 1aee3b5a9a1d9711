"""Start time and memory per rank of small and large jobs, which also have to survive a kill.

    python bench/scale.py [--ranks 4 32] [--output-dir build/scale]

Prints one table and writes bench.json. 32 ranks need about 14 GB. Exit status 1: a job failed, or
its ranks ended with different weights.
"""

import argparse
import pathlib
import sys
from statistics import fmean

import launch
import tables

from papilio.bench import environment

STEPS = 8  # before the kill, and again after the rank has returned
ROWS = {
    "start": ("from the launch to the end of the first step", "{:.1f} s"),
    "torch": ("of that, until the last rank has loaded torch", "{:.1f} s"),
    "torch_cpu": ("CPU time per rank to load torch", "{:.2f} s"),
    "rest_cpu": ("CPU time per rank for the rest of the start", "{:.2f} s"),
    "memory": ("memory per rank (PSS)", "{:.0f} MiB"),
    "added": ("of that, added by Papilio and DDP", "{:.0f} MiB"),
    "back": ("the killed rank trains again after", "{:.1f} s"),
    "equal": ("ranks that end with equal weights", "{}"),
}


def measure(training: launch.Job) -> dict:
    training.train(STEPS)
    ready = training.latest("ready")
    first = {event["rank"]: event for event in reversed(training.events("step"))}
    memory = {rank: launch.memory(event["pid"]) for rank, event in ready.items()}
    back = training.kill(0)
    training.finish(STEPS)
    training.wait("the launcher ended", lambda: training.launcher.poll() == 0)
    return {
        "ranks": training.ranks,
        "start": max(event["at"] for event in first.values()) - training.started,
        "torch": max(event["at"] for event in ready.values()) - training.started,
        "torch_cpu": fmean(event["cpu"] for event in ready.values()),
        "rest_cpu": fmean(first[rank]["cpu"] - ready[rank]["cpu"] for rank in ready),
        "memory": fmean(sizes["total"] for sizes in memory.values()),
        "added": fmean(memory[rank]["data"] - ready[rank]["memory"]["data"] for rank in ready),
        "back": back,
        "equal": len(training.latest("end")),
    }


def table(jobs: list[dict]) -> list[list[str]]:
    return [["figure", *(f"{found['ranks']} ranks" for found in jobs)]] + [
        [label, *(style.format(found[key]) for found in jobs)]
        for key, (label, style) in ROWS.items()
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 32])
    parser.add_argument("--output-dir", type=pathlib.Path, default=launch.ROOT / "build/scale")
    options = parser.parse_args()
    facts = environment.collect()
    jobs = []
    try:
        for ranks in options.ranks:
            spec = launch.Spec(ranks, width=128, layers=2, steps_alone=2)
            with launch.running(spec, options.output_dir / f"ranks-{ranks}", kills=1) as training:
                jobs.append(measure(training))
    except (launch.Failed, OSError) as error:
        print(f"scale: {error}", file=sys.stderr)
        return 1
    tables.keep(options.output_dir, facts, "all ranks on one host", table(jobs), jobs=jobs)
    return 0


if __name__ == "__main__":
    sys.exit(main())
