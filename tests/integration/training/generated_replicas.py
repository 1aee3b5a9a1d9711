"""Draws programs with parallelism inside a replica, and compares each with its replay."""

import argparse
import collections
import concurrent.futures
import pathlib
import sys
import tempfile
import time
import traceback
import warnings

sys.path.append(str(pathlib.Path(__file__).parents[2] / "support"))
import replica_runs  # noqa: E402
from cluster import Zygote  # noqa: E402
from gpu_ranks import DEVICE  # noqa: E402
from replica_plans import Plan  # noqa: E402


def verdict_of(seed):
    plan = Plan.draw(seed)
    output = []
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="replicas-") as folder:
        try:
            verdict = replica_runs.check(plan, pathlib.Path(folder), output.append)
        except Exception:
            verdict = "failed"
            print(f"seed {seed}: {plan}\n{''.join(output)}{traceback.format_exc()}", flush=True)
    seconds = time.monotonic() - began
    print(f"seed {seed} {verdict} ({plan.layout}, {plan.device}, {seconds:.1f} s)", flush=True)
    return verdict


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=100, help="the number of programs")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, nargs="+", help="run these seeds instead")
    parser.add_argument("--jobs", type=int, default=2, help="programs that run at the same time")
    arguments = parser.parse_args()
    seeds = arguments.seeds or range(arguments.first, arguments.first + arguments.count)
    warnings.filterwarnings("ignore", module="torch.optim.lr_scheduler")
    # Two threads would each start a fork server.
    for device in {Plan.draw(seed).device for seed in seeds}:
        Zygote.get(DEVICE if device == "cuda" else None)
    with concurrent.futures.ThreadPoolExecutor(arguments.jobs) as executor:
        counts = collections.Counter(executor.map(verdict_of, seeds))
    print(", ".join(f"{counts[kind]} {kind}" for kind in ("matched", "refused", "failed")))
    return int(counts["failed"] > 0)


if __name__ == "__main__":
    sys.exit(main())
