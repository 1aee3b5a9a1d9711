"""Trains a small GPT on four members behind emulated internet links. Needs root.

Results are kept in build/diloco, and docs/diloco-results.md is updated once a table is complete.
The exit status is 1 if DiLoCo misses its target.
"""

import argparse
import fnmatch
import json
import pathlib
import statistics
import sys
import tempfile
from collections.abc import Collection

import torch

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from bench.bed.internet import Bed, Link
from bench.bed.job import STORE_PORT, Members
from bench.diloco import page, runs
from bench.diloco.training import TOKENS_PER_STEP, Training
from examples import train_gpt


def start(bed: Bed, script: str, *arguments: str) -> Members:
    """Runs a script of this folder on each host."""
    job = Members(bed)
    for rank in range(len(bed.names)):
        env = {
            "RANK": str(rank),
            "WORLD_SIZE": str(len(bed.names)),
            "MASTER_ADDR": bed.address(0),
            "MASTER_PORT": str(STORE_PORT),
            "OWN_ADDRESS": bed.address(rank),
            "GLOO_SOCKET_IFNAME": "eth0",
        }
        job.add(rank, bed.python(rank, [str(runs.ROOT / "bench/diloco" / script), *arguments], env))
    return job


def _train(bed: Bed, run: runs.Run, path: str) -> Members:
    job = start(bed, "rank.py", json.dumps(run), path)

    def saved() -> bool:
        if any(process.poll() for process in job.processes.values()):
            raise AssertionError(f"a member failed\n{job.log()}")
        return "the weights are saved" in job.processes[0].text()

    job.wait(saved, 400, "the end of the training")
    return job


def measure(run: runs.Run) -> runs.Result:
    members = 1 if run.method == "alone" and run.decay else runs.MEMBERS
    links = [Link(run.mbit, run.mbit, 5 if run.mbit else 0)] * members
    with tempfile.TemporaryDirectory() as folder, Bed(links, congestion=None) as bed:
        job = _train(bed, run, f"{folder}/weights")
        points = torch.load(f"{folder}/weights")
        if run.method != "alone":
            job.verify()
        if not run.decay and any(step["counted"] < members for step in job.steps()):
            raise AssertionError(f"the speed would include work that did not count\n{job.log()}")
    last = [job.steps(host)[-1] for host in job.processes]
    judge = Training(train_gpt.GPT(), seed=0)
    seconds, steps, states = zip(*points, strict=True)
    return {
        "tokens_per_second": TOKENS_PER_STEP * sum(step["speed"] for step in last),
        "bytes_per_step": statistics.mean(step["sent"] / step["step"] for step in last),
        "overrun": statistics.mean(step["overrun"] for step in last),
        "transfer": statistics.median(step["transfer"] for step in job.steps(None)),
        "seconds": seconds,
        "steps": steps,
        "losses": [judge.held_out_loss(state) for state in states],
    }


def select(description: str, known: Collection[str], default: Collection[str]) -> list[str]:
    """The names of the runs that the command line asks for."""
    parser = argparse.ArgumentParser(description=description, epilog=f"Runs: {', '.join(known)}.")
    parser.add_argument("--only", nargs="*", default=default, help="names or patterns of runs")
    parser.add_argument("--missing", action="store_true", help="skip runs that have a result")
    args = parser.parse_args()
    if unknown := [pattern for pattern in args.only if not fnmatch.filter(known, pattern)]:
        parser.error(f"no run matches {unknown[0]}; --help lists the runs")
    finished = runs.kept() if args.missing else {}
    matching = [name for name in known if any(fnmatch.fnmatch(name, one) for one in args.only)]
    return [name for name in matching if name not in finished]


def main() -> int:
    known = runs.TABLE | runs.SWEEP
    for name in select(__doc__, known, default=runs.TABLE):
        runs.keep(name, result := measure(known[name]))
        print(
            f"{name}: {result['tokens_per_second']:.0f} tokens/s "
            f"({result['overrun']:.1%} of the time lost in overlong passes), "
            f"{result['bytes_per_step'] / 1e3:.1f} kB per step, "
            f"held-out loss {result['losses'][-1]:.3f} after {result['steps'][-1]:.0f} steps",
            flush=True,
        )
    page.write("links", "sweep")
    if missed := runs.too_slow(runs.kept()):
        print(f"below {runs.TARGET:.0%} of the speed without a network: {', '.join(missed)}")
    return 1 if missed else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (AssertionError, OSError) as error:
        sys.exit(f"cannot measure: {error}")
