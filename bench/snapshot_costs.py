"""Measures what snapshots and periodic saves cost a job that shards its model over two ranks.

The ranks run on one node, and then on two nodes over TCP. The checkpoints go to /dev/shm, so that
no save waits for the previous one. Prints one table and writes bench.json.
"""

import argparse
import json
import os
import pathlib
import statistics
import sys
import tempfile

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench import snapshot_rank, tables  # noqa: E402
from bench.bed import forked  # noqa: E402
from bench.bed.ports import reserved_port  # noqa: E402
from bench.state_costs import BYTES_PER_PARAMETER, measure_floors  # noqa: E402
from papilio.bench import environment  # noqa: E402


def run_job(nodes: int, arguments: list[str], folder: pathlib.Path) -> list[dict]:
    """Raises OSError if it fails."""
    folder.mkdir()
    command = [sys.executable, "-m", "papilio.run", f"-n{2 // nodes}", "--restarts=1"]
    variables = {"PAPILIO_SECRET": "emulated" * 4}
    if nodes > 1:
        command += [f"--nnodes={nodes}", f"--rdzv-endpoint=127.0.0.1:{reserved_port()}"]
        variables["PAPILIO_TRANSPORT"] = "ucx"
    with open(folder / "log", "w") as log:
        launchers = [
            forked.Popen(
                [*command, f"--node-rank={node}", snapshot_rank.__file__, *arguments],
                cwd=folder,
                env=os.environ | variables,
                stdout=log,
                stderr=log,
            )
            for node in range(nodes)
        ]
    if {launcher.wait(900) for launcher in launchers} != {0}:
        raise OSError(f"the job has failed:\n{(folder / 'log').read_text()}")
    return [json.loads(line) for line in (folder / "costs.jsonl").read_text().splitlines()]


def column(costs: list[dict], copy: float) -> dict[str, str]:
    def median(kind: str, clock: str) -> float:
        """Of the slower rank."""
        steps = {cost["step"] for cost in costs if cost["kind"] == kind}
        rows = ([cost[clock] for cost in costs if cost["step"] == step] for step in steps)
        return statistics.median(map(max, rows))

    without, blocked = median("without", "seconds"), median("save", "boundary")
    snapshot = median("with", "boundary") - median("without", "boundary")
    return {
        "a step without a snapshot": f"{without * 1e3:.0f} ms",
        "a step with one, relative to that": f"{median('with', 'seconds') / without:.3f}",
        "a snapshot blocks": f"{snapshot * 1e3:.0f} ms",
        "a periodic save and its snapshot block": f"{blocked * 1e3:.0f} ms",
        f"that, relative to a copy of {copy * 1e3:.0f} ms": f"{blocked / copy:.1f}",
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--millions", type=float, default=50, help="of parameters (50)")
    parser.add_argument("--tensors", type=int, default=144, help="that hold them (144)")
    parser.add_argument("--wait", type=float, default=1.2, help="seconds in each step (1.2)")
    parser.add_argument("--nodes", type=int, nargs="+", choices=[1, 2], default=[1, 2])
    default = ROOT / "build/benchmarks/snapshots"
    parser.add_argument("--output-dir", type=pathlib.Path, default=default)
    options = parser.parse_args()
    if not (options.millions >= 0.01 and options.tensors >= snapshot_rank.UNITS):
        parser.error(f"--millions must be at least 0.01, and --tensors {snapshot_rank.UNITS}")
    parameters = int(options.millions * 1e6)
    arguments = [str(parameters), str(options.tensors), str(options.wait)]
    facts = environment.collect()
    options.output_dir.mkdir(parents=True, exist_ok=True)
    columns = {}
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        copy = measure_floors(BYTES_PER_PARAMETER * parameters, pathlib.Path(name))["copy"]
        for nodes in options.nodes:
            try:
                costs = run_job(nodes, arguments, pathlib.Path(name, str(nodes)))
            except OSError as error:
                print(f"snapshot_costs: {error}", file=sys.stderr)
                return 1
            columns["one node" if nodes == 1 else "two nodes"] = column(costs, copy)
    labels = next(iter(columns.values()))
    rows = [[label, *(one[label] for one in columns.values())] for label in labels]
    place = f"{options.millions:g} M parameters in {options.tensors} tensors"
    place += f" on {tables.processors(facts)}"
    tables.keep(options.output_dir, facts, place, [["figure", *columns], *rows])
    return 0


if __name__ == "__main__":
    sys.exit(main())
