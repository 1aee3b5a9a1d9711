"""Samples per second with one kill per minute: Papilio, torchft, and Gloo with checkpoints.

    python bench/restarts.py [--kills 2] [--period 60] [--output-dir build/restarts]

Prints one table and writes bench.json. It needs tools/peers.sh, and root: torchft and torchrun
listen on all addresses, so the jobs run in a network namespace. Exit status 1: a job failed.
"""

import argparse
import contextlib
import pathlib
import statistics
import sys
import time

import launch
import tables

from papilio.bench import environment, hosts

SYSTEMS = {"papilio": "Papilio", "torchft": "torchft", "gloo": "Gloo with checkpoints"}
RANKS = 4


def rate(steps: list[dict], begin: float, end: float) -> float:
    """Samples per second that one rank's model gained, between its last steps before two times."""
    first, last = ([step for step in steps if step["at"] <= at][-1] for at in (begin, end))
    return (sum(last["samples"]) - sum(first["samples"])) / (last["at"] - first["at"])


def measure(training: launch.Job, victim: int, period: float) -> dict:
    """Measures one period, with a kill after a quarter of it."""
    begin = time.monotonic()
    time.sleep(period / 4)
    back = training.kill(victim)
    if back > period * 3 / 4:
        raise training.fail(f"rank {victim} returned only after {back:.0f} s; raise --period")
    time.sleep(max(begin + period - time.monotonic(), 0))
    steps = [step for step in training.events("step") if step["rank"] == (victim + 1) % RANKS]
    before = rate(steps, begin, begin + period / 4)
    return {"rate": rate(steps, begin, begin + period), "before": before, "back": back}


def train(system: str, options: argparse.Namespace) -> list[dict]:
    spec = launch.Spec(system, RANKS, width=256, layers=4)
    with (
        contextlib.closing(hosts.Hosts(1)) as network,
        launch.running(
            spec, options.output_dir / system, options.kills, network.names[0]
        ) as training,
    ):
        training.train(2)
        periods = [measure(training, kill % RANKS, options.period) for kill in range(options.kills)]
        training.finish(3)
    return periods


def table(periods: dict[str, list[dict]]) -> list[list[str]]:
    lines = [["system", "samples/s", "in each period", "before a kill", "rank trains again after"]]
    for system, found in periods.items():
        mean = {key: statistics.fmean(period[key] for period in found) for key in found[0]}
        each = ", ".join(f"{period['rate']:.1f}" for period in found)
        rates = [f"{mean['rate']:.1f}", each, f"{mean['before']:.1f}"]
        lines.append([SYSTEMS[system], *rates, f"{mean['back']:.1f} s"])
    return lines


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--only", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--kills", type=int, default=2, help="per system (2)")
    parser.add_argument("--period", type=float, default=60, help="seconds per kill (60)")
    parser.add_argument("--output-dir", type=pathlib.Path, default=launch.ROOT / "build/restarts")
    options = parser.parse_args()
    if options.kills < 1 or options.period < 10:
        parser.error("--kills must be at least 1, and --period at least 10")
    if why := hosts.unavailable():
        parser.error(why)
    if "torchft" in options.only and not launch.TORCHFT.exists():
        parser.error(f"there is no {launch.TORCHFT}; tools/peers.sh installs it")
    return options


def main() -> int:
    options = parse()
    facts = environment.collect()
    try:
        periods = {system: train(system, options) for system in options.only}
    except (launch.Failed, OSError) as error:
        print(f"restarts: {error}", file=sys.stderr)
        return 1
    versions = [path.stem.replace("-", " ") for path in launch.TORCHFT.glob("torchft-*.dist-info")]
    place = ", ".join([f"{RANKS} ranks on one host", *versions])
    tables.keep(options.output_dir, facts, place, table(periods), periods=periods)
    return 0


if __name__ == "__main__":
    sys.exit(main())
