"""The processor time per GB of a rank's busiest thread, in asynchronous all-reduces of 25 MiB.

    python bench/threads.py [--ranks 2] [--turns 21] [--output-dir build/threads]

On a machine with idle cores, that thread sets the speed. The backends take turns in the same
processes. Prints one table and writes bench.json.
"""

import argparse
import json
import os
import pathlib
import statistics
import sys
import tempfile
from typing import Literal

import tables
import torch
import torch.distributed as dist
import torch.multiprocessing as mp

import papilio
from papilio.bench import environment
from papilio.bench.stats import ratio_of_medians

BYTES = 25 << 20
CALLS = 4  # in a turn
Transport = Literal["shm", "ucx"]
# The transport, PAPILIO_SOCKET_THREADS, and the label of each row.
PATHS: dict[str, tuple[Transport, str, str]] = {
    "shm": ("shm", "off", "shared memory"),
    "ucx": ("ucx", "off", "TCP"),
    "socket_threads": ("ucx", "on", "TCP with socket threads"),
}


def _nanoseconds() -> dict[str, int]:
    """The processor time of each thread of this process."""
    tasks = pathlib.Path("/proc/self/task").iterdir()
    return {task.name: int((task / "schedstat").read_text().split()[0]) for task in tasks}


def _turn(tensor: torch.Tensor, group: dist.ProcessGroup | None) -> list[float]:
    """Returns the seconds per GB of the busiest thread and of all threads."""
    tensor.fill_(1)
    dist.barrier()
    before = _nanoseconds()
    for _ in range(CALLS):
        dist.all_reduce(tensor, group=group, async_op=True).get_future().wait()
    spent = [(now - before.get(task, 0)) / (CALLS * BYTES) for task, now in _nanoseconds().items()]
    if not tensor.eq(dist.get_world_size() ** CALLS).all():
        raise RuntimeError(f"rank {dist.get_rank()} got a wrong sum")
    return [max(spent), sum(spent)]


def _rank(rank: int, ranks: int, turns: int, transport: Transport, folder: pathlib.Path) -> None:
    torch.set_num_threads(1)
    store = dist.FileStore(str(folder / "store"), ranks)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks)
    ours = dist.new_group(backend="papilio", pg_options=papilio.Options(transport=transport))
    tensor = torch.empty(BYTES // 4)
    taken = [[_turn(tensor, group) for group in (ours, None)] for _ in range(turns + 1)]
    worst = torch.tensor(taken[1:], dtype=torch.float64)  # the first turn maps the memory
    dist.all_reduce(worst, dist.ReduceOp.MAX)
    if rank == 0:
        (folder / "turns.json").write_text(json.dumps(worst.permute(2, 1, 0).tolist()))
    dist.destroy_process_group()


def measure(ranks: int, turns: int, transport: Transport) -> list:
    """Returns the figures of each turn, by the kind of figure and then by backend."""
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        mp.start_processes(_rank, (ranks, turns, transport, folder), ranks, start_method="fork")
        return json.loads((folder / "turns.json").read_text())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--ranks", type=int, default=2, choices=range(2, 17), metavar="N")
    parser.add_argument("--turns", type=int, default=21, choices=range(1, 1000), metavar="N")
    parser.add_argument("--output-dir", type=pathlib.Path, default=pathlib.Path("build/threads"))
    options = parser.parse_args()
    facts, ratios = environment.collect(), {}
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    lines = [["path", "papilio, busiest", "gloo, busiest", "papilio, all", "gloo, all", "ratio"]]
    for name, (transport, socket_threads, label) in PATHS.items():
        os.environ["PAPILIO_SOCKET_THREADS"] = socket_threads
        busiest, total = measure(options.ranks, options.turns, transport)
        ratios[name] = ratio_of_medians(busiest[0], busiest[1], 1)
        medians = (f"{statistics.median(turns):.2f} s" for turns in busiest + total)
        lines.append([label, *medians, "{:.2f} ({:.2f} to {:.2f})".format(*ratios[name])])
    place = f"{options.ranks} ranks on {facts['host'][0]['cpus']} CPUs {facts['host'][0]['cpu']}"
    tables.keep(options.output_dir, facts, place, lines, ratios=ratios)
    return 0


if __name__ == "__main__":
    sys.exit(main())
