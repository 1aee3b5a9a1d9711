"""All-reduces and a DDP step on this machine's GPUs: Papilio beside NCCL and Gloo.

    python bench/gpu_times.py [--ranks N] [--megabytes 64] [--output-dir build/gpu_times]

Each backend gets new processes, because Papilio stages its tensors beside another NCCL group.
Prints one table and writes bench.json. `make gpu-check` runs it.
"""

import argparse
import json
import os
import pathlib
import statistics
import sys
import tempfile
import time
from collections.abc import Callable

import tables
import torch
import torch.distributed as dist
import torch.multiprocessing as mp

import papilio
from papilio.bench import environment

OURS = {"papilio": "auto", "papilio, staged": "off"}  # the option host_backend
WARM_UP, CALLS = 3, 11
START_LIMIT = 60  # seconds for NCCL's start and self-test, which run beside the first calls


def _milliseconds(call: Callable[[], object]) -> float:
    """The median, on the slowest rank."""
    taken = []
    for _ in range(WARM_UP + CALLS):
        dist.all_reduce(torch.zeros(1, device="cuda"))
        torch.cuda.synchronize()
        begin = time.perf_counter()
        call()
        torch.cuda.synchronize()
        taken.append(time.perf_counter() - begin)
    slowest = torch.tensor(taken[WARM_UP:], device="cuda")
    dist.all_reduce(slowest, dist.ReduceOp.MAX)
    return statistics.median(slowest.tolist()) * 1e3


def _await_nccl(tensor: torch.Tensor) -> None:
    deadline, done = time.monotonic() + START_LIMIT, torch.zeros(())
    while not done:
        dist.all_reduce(tensor)
        report = papilio.last_report()
        done.fill_((report and report.algorithm == "host_backend") or time.monotonic() > deadline)
        dist.all_reduce(done, dist.ReduceOp.MAX)


def _rank(rank: int, ranks: int, name: str, megabytes: int, folder: pathlib.Path) -> None:
    torch.set_num_threads(1)
    torch.cuda.set_device(rank % torch.cuda.device_count())
    dist.init_process_group(
        "papilio" if name in OURS else name,
        store=dist.FileStore(str(folder / "store"), ranks),
        rank=rank,
        world_size=ranks,
        pg_options=papilio.Options(host_backend=OURS[name]) if name in OURS else None,
    )
    large, small = (torch.zeros(size << 18, device="cuda") for size in (megabytes, 1))
    if name == "papilio" and ranks <= torch.cuda.device_count():
        _await_nccl(large)
    times = [_milliseconds(lambda: dist.all_reduce(small))]
    times.append(_milliseconds(lambda: dist.all_reduce(large)))
    reports = papilio.reports(last=4) if name in OURS else []
    path = max(reports, key=lambda report: report.nbytes).algorithm if reports else "-"
    layers = (torch.nn.Linear(1024, 1024, bias=False) for _ in range(max(1, megabytes // 4)))
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers).cuda())
    batch = torch.ones(64, 1024, device="cuda")
    times.append(_milliseconds(lambda: model(batch).sum().backward()))
    if rank == 0:
        (folder / "result.json").write_text(json.dumps({"path": path, "milliseconds": times}))
    dist.destroy_process_group()


def measure(ranks: int, name: str, megabytes: int) -> dict:
    with tempfile.TemporaryDirectory() as temporary:
        folder = pathlib.Path(temporary)
        mp.spawn(_rank, (ranks, name, megabytes, folder), ranks)
        return json.loads((folder / "result.json").read_text())


def table(found: dict[str, dict], megabytes: int) -> list[list[str]]:
    base = next(iter(found))
    heads = ["all-reduce of 1 MiB", f"of {megabytes} MiB", "DDP step with such gradients"]
    lines = [[f"ms (ratio to {base})", "algorithm", *heads]]
    for name, one in found.items():
        pairs = zip(one["milliseconds"], found[base]["milliseconds"], strict=True)
        lines.append(
            [name, one["path"], *(f"{own:.2f} ({own / other:.2f})" for own, other in pairs)]
        )
    return lines


def main() -> int:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    gpus = torch.cuda.device_count()
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=max(2, gpus))
    parser.add_argument("--megabytes", type=int, default=64)
    parser.add_argument("--output-dir", type=pathlib.Path, default=pathlib.Path("build/gpu_times"))
    options = parser.parse_args()
    if not gpus or options.ranks < 2 or options.megabytes < 1:
        parser.error("it needs a GPU, two ranks and one megabyte at least")
    facts = environment.collect()
    names = ["nccl"] if options.ranks <= gpus and dist.is_nccl_available() else []
    found = {n: measure(options.ranks, n, options.megabytes) for n in (*names, "gloo", *OURS)}
    place = f"{options.ranks} ranks on {min(gpus, options.ranks)} GPUs"
    print(place)
    tables.keep(options.output_dir, facts, place, table(found, options.megabytes), times=found)
    return 0


if __name__ == "__main__":
    sys.exit(main())
