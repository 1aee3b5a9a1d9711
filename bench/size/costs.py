"""Measures what an audited job costs per parameter, beside plain copies of the parameters.

A validator trains a synthetic model. Miners join it, pass their trials, and are audited. With one
miner, the job needs 62 bytes of memory per parameter, and 22 more with each further one.
"""

import argparse
import itertools
import pathlib
import statistics
import sys
import tempfile
import time
import timeit
from typing import NamedTuple

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

import numpy as np

from bench.bed.invited import Command, InvitedJob

MEMBER = pathlib.Path(__file__).with_name("member.py")
ROUND = 4  # copies: a round reads and writes the outer weights, the look-ahead, a base and a buffer
AUDIT = 7  # copies: it sets the weights and two moments aside, loads a miner's, and restores them
Report = dict[str, float]


class Row(NamedTuple):
    name: str
    value: float  # seconds or bytes
    copies: int = 0  # of its floor, if it is a time


def copy_seconds() -> float:
    """Per parameter, between arrays that no cache holds."""
    source, target = np.ones((2, 1 << 26), np.float32)
    times = timeit.repeat(lambda: np.copyto(target, source), timer=time.process_time, number=1)
    return min(times) / len(source)


def single_rounds(member: Command) -> list[Report]:
    """The meters' growth in each round. Rounds that a replay has reported late get their mean."""
    marks = [
        list(group)
        for _, group in itertools.groupby(member.reports("round"), lambda r: round(r["rounds"], 3))
    ]
    return [
        {key: (group[-1][key] - before[-1][key]) / len(group) for key in group[-1] if key != "kind"}
        | {"miners": statistics.mean(report["miners"] for report in group)}
        for before, group in itertools.pairwise(marks)
    ]


def measure(millions: float, miners: int, rounds: int, codec: str) -> list[Row]:
    flags = {host: ["miner" if host else "validator", codec] for host in range(1 + miners)}
    with (
        tempfile.TemporaryDirectory() as folder,
        InvitedJob(None, pathlib.Path(folder), [MEMBER, millions], script_flags=flags) as job,
    ):
        job.members_listen = False
        job.prints_failures = True
        owner = job.found()
        owner.until(lambda: owner.reports("round"), "a round")
        clients = [job.join(host, using=job.invite(host, "--no-slot")) for host in flags if host]

        def full_rounds() -> list[Report]:
            rows = single_rounds(owner)
            return [row for row in rows if row["miners"] > miners - 0.5 and not row["copies"]]

        for client in clients:
            client.says("has passed its trial")
            client.says(" verified, ")
            assert " and 0 failed" in client.text(), "an honest miner has failed an audit"
        owner.until(lambda: len(full_rounds()) >= rounds, "rounds with all miners")
        full = full_rounds()
        sent = [row["rounds"] for row in single_rounds(clients[0]) if row["miners"]]
        audit = owner.reports("replay")[-1]
        peaks = [member.reports("round")[-1]["peak"] for member in (owner, clients[0])]
    without = statistics.median(row["rounds"] - row["uploads"] for row in full)
    each = statistics.median((row["uploads"] + row["server"]) / row["miners"] for row in full)
    return [
        Row("A validator's round without uploads", without, ROUND),
        Row("A miner's round", statistics.median(sent), ROUND),
        Row("A validator's work for each upload and its result", each, 1),
        Row("An audit beside its steps", audit["seconds"], AUDIT),
        Row("A validator's peak memory", peaks[0]),
        Row("A miner's peak memory", peaks[1]),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--millions", type=float, nargs="+", default=[10, 100], help="parameters")
    parser.add_argument("--miners", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=4, help="with all miners, at least")
    parser.add_argument("--codec", default="int4")
    options = parser.parse_args()
    copy = copy_seconds()
    sizes = options.millions
    columns = [measure(size, options.miners, options.rounds, options.codec) for size in sizes]
    print(f"A copy takes {copy * 1e9:.2f} ns per parameter.\n")
    print("| Per parameter | Floor in copies |", " | ".join(f"{size:g} M" for size in sizes), "|")
    print("| --- " * (2 + len(sizes)) + "|")
    for rows in zip(*columns, strict=True):
        name, _, copies = rows[0]
        values = [row.value / size / 1e6 for row, size in zip(rows, sizes, strict=True)]
        cells = [
            f"{value * 1e9:.2f} ns ({value / copy / copies:.1f})"
            if copies
            else f"{value:.0f} bytes"
            for value in values
        ]
        print(f"| {name} | {copies or ''} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
