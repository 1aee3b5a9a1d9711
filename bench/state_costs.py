"""Measures what a periodic save, a return and a resume cost, beside floors from the same run.

Two ranks train with DDP and attach() over TCP. Prints one table and writes bench.json.
"""

import argparse
import concurrent.futures
import json
import os
import pathlib
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import timeit
from collections.abc import Callable

import numpy

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench import state_rank, tables  # noqa: E402
from bench.bed import forked  # noqa: E402
from papilio.bench import environment  # noqa: E402

BYTES_PER_PARAMETER = 12  # a weight and two moments


def _least_time(action: Callable[[], object]) -> float:
    return min(timeit.repeat(action, timer=time.process_time, repeat=3, number=1))


def measure_floors(size: int, folder: pathlib.Path) -> dict[str, float]:
    """Processor seconds to move so many bytes into memory that is already mapped."""
    state = numpy.full(size, 1, numpy.uint8)
    destination = state.copy()
    floors = {"copy": _least_time(lambda: numpy.copyto(destination, state))}
    state.tofile(folder / "floor")

    def read() -> None:
        with open(folder / "floor", "rb") as file:
            file.readinto(destination)

    floors["read"] = _least_time(read)
    (folder / "floor").unlink()
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sender,
        listener.accept()[0] as receiver,
        receiver.makefile("rb") as stream,
        concurrent.futures.ThreadPoolExecutor(1) as thread,
    ):

        def send() -> None:
            sending = thread.submit(sender.sendall, state)
            stream.readinto(destination)
            sending.result()

        floors["send"] = _least_time(send)
    return floors


def run_jobs(parameters: int, folder: pathlib.Path) -> list[dict]:
    """The first job saves. The second one resumes, and loses a rank, which returns."""
    for part, restarts in (("save", 0), ("return", 1)):
        launcher = [sys.executable, "-m", "papilio.run", "-n", "2", f"--restarts={restarts}"]
        forked.run(
            [*launcher, state_rank.__file__, part, str(parameters)],
            cwd=folder,
            env=os.environ | {"PAPILIO_TRANSPORT": "ucx"},
            capture_output=True,
            text=True,
            timeout=400,
            check=True,
        )
    return [json.loads(line) for line in (folder / "costs.jsonl").read_text().splitlines()]


def table(costs: list[dict], floors: dict[str, float]) -> list[list[str]]:
    def of_both_ranks(kind: str, step: int, clock: str) -> list[float]:
        found = [cost[clock] for cost in costs if (cost["kind"], cost["step"]) == (kind, step)]
        if len(found) != 2:
            raise ValueError(f"{len(found)} ranks instead of 2 recorded the {kind} at step {step}")
        return found

    steps = [state_rank.SAVE_EVERY * (save + 1) for save in range(state_rank.SAVES)]
    first, *later = (max(of_both_ranks("save", step, "elapsed")) for step in steps)
    (return_step,) = (cost["step"] for cost in costs if cost["kind"] == "returned")
    return_time = sum(of_both_ranks("return", return_step, "cpu"))
    resume_time = sum(of_both_ranks("resume", steps[-1] + 2, "cpu"))
    rows = [
        ("the first periodic save blocks", first, ["copy"]),
        ("a later one blocks", statistics.median(later), ["copy"]),
        ("processor time of a return", return_time, ["send"]),
        ("processor time of a resume", resume_time, ["read", "send"]),
    ]
    lines = [["figure", "time", "floor", "time of the floor", "ratio"]]
    for label, seconds, parts in rows:
        floor = sum(floors[part] for part in parts)
        times = [f"{seconds * 1e3:.0f} ms", " and ".join(parts), f"{floor * 1e3:.0f} ms"]
        lines.append([label, *times, f"{seconds / floor:.1f}"])
    return lines


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--millions", type=float, default=50, help="of parameters (50)")
    parser.add_argument("--output-dir", type=pathlib.Path, default=ROOT / "build/benchmarks/state")
    options = parser.parse_args()
    if not options.millions >= 0.01:
        parser.error("--millions must be at least 0.01")
    parameters = int(options.millions * 1e6)
    facts = environment.collect()
    options.output_dir.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=options.output_dir) as name:
        floors = measure_floors(BYTES_PER_PARAMETER * parameters, pathlib.Path(name))
        try:
            costs = run_jobs(parameters, pathlib.Path(name))
        except subprocess.SubprocessError as error:
            print(f"state_costs: {error}\n{error.stderr}", file=sys.stderr)
            return 1
    place = f"{options.millions:g} M parameters on {tables.processors(facts)}"
    tables.keep(options.output_dir, facts, place, table(costs, floors), costs=costs)
    return 0


if __name__ == "__main__":
    sys.exit(main())
