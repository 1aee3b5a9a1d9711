"""Measures how much of five emulated internet links Papilio and Gloo use. Needs root.

A complete run writes docs/internet-results.md. The exit status is 1 if Papilio misses a target.
"""

import argparse
import itertools
import os
import pathlib
import statistics
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from bench.bed.internet import Bed
from bench.bed.job import Job
from bench.wan.rows import BACKENDS, CONGESTIONS, ROWS, Cell, Row

START_SECONDS = 12


def _durations(job: Job) -> list[float]:
    """The times between the ends of rounds on their last rank. This omits the first round."""
    rounds = zip(*(job.steps(host) for host in job.processes), strict=False)
    ends = [max(step["end"] for step in steps) for steps in rounds]
    return [later - earlier for earlier, later in itertools.pairwise(ends)]


def _enough(durations: list[float]) -> bool:
    count, total = len(durations), sum(durations)
    return (count >= 3 and total >= 6) or (count >= 2 and total >= 20)


def _observe(job: Job, cell: Cell) -> None:
    def started() -> bool:
        return all("the group has started" in each.text() for each in job.processes.values())

    try:
        job.wait(lambda: started() or job.ended(), START_SECONDS, "the start")
        job.bed.stats()  # The start does not count towards the wire's lateness.
        limit = 30 + 15 * cell.row.best_seconds()
        job.wait(lambda: _enough(_durations(job)) or job.ended(), limit, "enough rounds")
        job.verify()
    except TimeoutError:
        cell.failure = "timed out"
    except AssertionError:
        cell.failure = "wrong result"
    if not started():
        cell.failure = "does not start"
    elif job.ended():
        cell.failure = "a rank failed"
    elif any(step["counted"] < len(job.processes) for step in job.steps(None)):
        cell.failure = cell.failure or "a rank was left out"
    cell.durations = _durations(job)
    cell.late_ms, cell.load = job.bed.stats()["late_mean_ms"], os.getloadavg()[0]


def measure(row: Row, backend: str, congestion: str, verbose: bool) -> Cell:
    cell = Cell(row, backend, congestion)
    forced = None if congestion == "default" else congestion
    env = {"GLOO_SOCKET_IFNAME": "eth0"} if backend == "gloo" else {}
    if forced:
        env["PAPILIO_CONGESTION"] = forced
    with Bed(row.links, row.nat, congestion=forced, segments=1 if row.loss else 8) as bed:
        for host in range(len(row.links)):
            bed.tell(f"loss {host} {row.loss / 2}")  # A packet passes the links of both ends.
        job = Job(bed, env, mib=row.mib, backend=backend, ddp=row.ddp, compute=0)
        _observe(job, cell)
        expected = backend == "gloo" and row.nat
        if verbose or (cell.failure and not expected):
            print(job.log(), file=sys.stderr)
    return cell


def _describe(cell: Cell) -> str:
    text = f"  {cell.backend:<8}{cell.congestion:<8}{cell.failure or f'{cell.percent:.1f} %'}"
    if cell.backend == "papilio":
        text += f", target {cell.target} % {'MISSED' if cell.missed else 'met'}"
    if cell.durations:
        rounds = " ".join(f"{seconds:.2f}" for seconds in cell.durations)
        text += f"; median {statistics.median(cell.durations):.2f} s of {rounds}"
    return f"{text}; load {cell.load:.1f}, frames {cell.late_ms:.2f} ms late"


def main() -> int:
    rows = "; ".join(f"{number}: {row.name}" for number, row in ROWS.items())
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"The rows are {rows}.")
    parser.add_argument("--only", nargs="+", type=int, choices=ROWS, default=list(ROWS))
    parser.add_argument("--backend", nargs="+", choices=BACKENDS, default=BACKENDS)
    parser.add_argument("--congestion", nargs="+", choices=CONGESTIONS, default=CONGESTIONS)
    parser.add_argument("--verbose", action="store_true", help="print the ranks' last messages")
    args = parser.parse_args()
    cells = {}
    for number in args.only:
        row = ROWS[number]
        print(f"{number}. {row.name}; {row.work}; at best {row.best_seconds():.2f} s", flush=True)
        for congestion, backend in itertools.product(args.congestion, args.backend):
            cell = measure(row, backend, congestion, args.verbose)
            cells[number, congestion, backend] = cell
            print(_describe(cell), flush=True)
    if len(cells) == len(ROWS) * len(CONGESTIONS) * len(BACKENDS):
        from bench.wan import page  # It imports torch and matplotlib, which takes seconds.

        page.write(cells)
        print(f"wrote {page.PAGE}")
    missed = sum(cell.missed for cell in cells.values())
    print(f"targets missed: {missed}")
    return 1 if missed else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except OSError as error:
        sys.exit(f"cannot measure: {error}")
