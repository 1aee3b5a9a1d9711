"""DDP trainings through a slow device, stops of 5 s and a minute, 30 s of other work, a partition
that heals and a kill: equal weights after each, and the loss of a run without faults.

    python tests/faults/trainings [--only WORD ...] [--at-once 12] [--docs docs/results.md]

One line per training; exit status 1 when one fails. Those on several hosts need root.
"""

import argparse
import itertools
import pathlib
import sys
import time
from concurrent.futures import ThreadPoolExecutor

HERE = pathlib.Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[1] / "support"))
import paths  # noqa: E402, F401

# isort: split


import ordeal  # noqa: E402
import page  # noqa: E402
from cluster import Zygote  # noqa: E402
from programs import KINDS  # noqa: E402

from bench.bed import network  # noqa: E402

BEGIN = (
    "<!-- trainings: begin (make measure NAME=trainings-docs "
    "writes what is between these lines) -->"
)
END = "<!-- trainings: end -->"
GROUNDS = [(4, 1), (8, 1), (4, 2), (8, 2)]  # ranks, hosts


def attempt(plan):
    try:
        got = ordeal.run(plan)
    except (AssertionError, OSError) as error:
        print(f"FAILED {plan}: {error}", flush=True)
        return "FAILED"
    loss = f"{got['loss'] - 1:+.1%}"
    print(f"ok     {plan}: {got['ended']} equal, loss {loss}", flush=True)
    return f"{loss} ({got['ended']})"


def table(cells):
    lines = [["training", "attach()", *(f"{n} ranks on {hosts}" for n, hosts in GROUNDS)]]
    for kind, attached in itertools.product(KINDS, (False, True)):
        row = [cells.get(ordeal.Plan(kind, *ground, attached), "-") for ground in GROUNDS]
        lines.append([kind, "yes" if attached else "no", *row])
    return page.markdown(lines)


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--only", nargs="+", default=[], metavar="WORD", help='e.g. amp "4 ranks"')
    parser.add_argument("--at-once", type=int, default=12, help="they wait for most of their time")
    parser.add_argument("--docs", type=pathlib.Path, help="the page that gets the table")
    arguments = parser.parse_args()
    every = itertools.product(KINDS, GROUNDS, (False, True))
    plans = [ordeal.Plan(kind, *ground, attached) for kind, ground, attached in every]
    plans = [plan for plan in plans if all(word in str(plan) for word in arguments.only)]
    if not plans:
        parser.error(f"no training has all of {arguments.only}; the kinds are {', '.join(KINDS)}")
    if (why := network.unavailable()) and any(plan.hosts > 1 for plan in plans):
        parser.error(f'{why}; --only "1 hosts" does without')
    Zygote.get()
    begin, commit = time.monotonic(), page.commit()
    with ThreadPoolExecutor(arguments.at_once) as pool:
        cells = dict(zip(plans, pool.map(attempt, plans), strict=True))
    failed = list(cells.values()).count("FAILED")
    summary = f"{len(cells) - failed} ok, {failed} failed in {time.monotonic() - begin:.0f} s."
    print(summary)
    if arguments.docs:
        page.put(arguments.docs, BEGIN, END, f"{table(cells)}\n\nRun on {commit}: {summary}")
    return failed != 0


if __name__ == "__main__":
    sys.exit(main())
