"""The part of gpu_times.py that runs on each host: its agent, and the program of one rank.

The agent of the first host gets the argument "loopback" or "public", and listens for the store.
"""

import collections
import contextlib
import datetime
import functools
import os
import socket
import sys
import time
from collections.abc import Callable

import remote_ranks
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import papilio
from papilio import _native
from papilio.bench import environment

WARM_UP = 3
CALLS = 11
WIDTH = 1024  # of the model's layers, so each has 4 MiB
BATCH = 64
HEADROOM = 6 << 20  # bytes of a nearly full GPU


def describe(listener: socket.socket | None) -> dict:
    return {
        "gpus": [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())],
        "has_nccl": dist.is_nccl_available(),
        "rdma_obstacle": _native.load().obstacle_to_gpu_direct(),
        "port": listener and listener.getsockname()[1],
        "environment": environment.collect(),
    }


def _gpu_calls() -> collections.Counter[str]:
    """The all-reduces that Papilio has completed on the GPU, by route."""
    if dist.get_backend() != "papilio":
        return collections.Counter()
    return collections.Counter(papilio.stats().get("gpu", {}).get("calls", {}))


def _time(
    prepare: Callable[[int], object], call: Callable[[], object], check: Callable[[int], bool]
) -> dict:
    """``prepare`` and ``check`` get the number of the call, and are not timed."""
    seconds = []
    routes: set[str] = set()
    correct = True
    for number in range(WARM_UP + CALLS):
        prepare(number)
        dist.all_reduce(torch.zeros(1, device="cuda"))
        torch.cuda.synchronize()
        before = _gpu_calls()
        begin = time.perf_counter()
        call()
        torch.cuda.synchronize()
        end = time.perf_counter()
        if number >= WARM_UP:
            seconds.append(end - begin)
            routes.update(_gpu_calls() - before or ["staged"])
        correct = check(number) and correct
    return {"seconds": seconds, "routes": sorted(routes), "correct": correct}


def _time_all_reduce(nbytes: int) -> dict:
    """The sums of these integers are exact, and a stale or misplaced piece has other values."""
    ranks = dist.get_world_size()
    pattern = (torch.arange(nbytes // 4, device="cuda") % 251).float()
    tensor = torch.empty_like(pattern)
    return _time(
        lambda number: tensor.copy_((pattern + number) * (dist.get_rank() + 1)),
        lambda: dist.all_reduce(tensor),
        lambda number: torch.equal(tensor, (pattern + number) * (ranks * (ranks + 1) // 2)),
    )


class _Training:
    """With identity matrices as weights, each gradient is the sum of the inputs."""

    def __init__(self, megabytes: int) -> None:
        count = max(1, megabytes // 4)
        self._layers = [torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(count)]
        for layer in self._layers:
            torch.nn.init.eye_(layer.weight)
        self._model = DistributedDataParallel(torch.nn.Sequential(*self._layers).cuda())

    def time(self, rows: int, averages: bool = True, activation_bytes: int = 0) -> dict:
        batch = torch.empty(rows, WIDTH, device="cuda")
        factor = (dist.get_world_size() + 1) / 2 if averages else dist.get_rank() + 1

        def prepare(number: int) -> None:
            self._model.zero_grad(set_to_none=False)
            batch.fill_(dist.get_rank() + 1 + number)

        def step() -> None:
            torch.empty(activation_bytes, dtype=torch.uint8, device="cuda")
            with contextlib.nullcontext() if averages else self._model.no_sync():
                self._model(batch).sum().backward()

        def check(number: int) -> bool:
            expected = rows * (factor + number)
            errors = [(layer.weight.grad / expected - 1).abs().max() for layer in self._layers]
            return all(error.item() < 1e-5 for error in errors)

        return _time(prepare, step, check)

    def time_when_full(self, activation_bytes: int) -> dict:
        """torch's cache may hold these activations and little more, as if they filled the GPU."""
        torch.cuda.empty_cache()
        allowed = torch.cuda.memory_reserved() + activation_bytes + HEADROOM
        torch.cuda.set_per_process_memory_fraction(allowed / torch.cuda.mem_get_info()[1])
        torch.empty(activation_bytes, dtype=torch.uint8, device="cuda")
        before = torch.cuda.memory_stats()["num_alloc_retries"]
        times = self.time(BATCH, activation_bytes=activation_bytes)
        torch.cuda.set_per_process_memory_fraction(1.0)
        return times | {"cache_releases": torch.cuda.memory_stats()["num_alloc_retries"] - before}


def _await_gpu_path(nbytes: int, limit: float) -> None:
    """Papilio stages its first calls, while NCCL starts and the self-tests run."""
    deadline = time.monotonic() + limit
    tensor = torch.zeros(nbytes // 4, device="cuda")
    done = torch.zeros(1, device="cuda")
    while not done.item():
        dist.all_reduce(tensor)
        done.fill_(bool(+_gpu_calls()) or time.monotonic() > deadline)
        dist.all_reduce(done, dist.ReduceOp.MAX)


def measure(
    listener: socket.socket | None,
    backend: str,
    variables: dict[str, str],
    sizes: list[int],
    start_limit: float,
    large_batch: int,
) -> dict:
    """``variables`` include those that torchrun would set. ``sizes`` are bytes, and ascend."""
    os.environ.update(variables)
    rank = int(variables["RANK"])
    ranks = int(variables["WORLD_SIZE"])
    torch.set_num_threads(1)
    torch.cuda.set_device(int(variables["LOCAL_RANK"]) % torch.cuda.device_count())
    store = dist.TCPStore(
        variables["MASTER_ADDR"],
        int(variables["MASTER_PORT"]),
        ranks,
        is_master=rank == 0,
        timeout=datetime.timedelta(seconds=60),
        master_listen_fd=listener.detach() if listener and rank == 0 else None,
    )
    dist.init_process_group(backend, store=store, rank=rank, world_size=ranks)
    if start_limit:
        _await_gpu_path(sizes[-1], start_limit)
    times = [_time_all_reduce(nbytes) for nbytes in sizes]
    reports = papilio.reports(last=4) if backend == "papilio" else []
    path = max(reports, key=lambda report: report.nbytes).algorithm if reports else "-"
    training = _Training(sizes[-1] >> 20)
    times.append(training.time(BATCH))
    times.append(training.time(large_batch, averages=False))
    times.append(training.time(large_batch))
    times.append(training.time_when_full(max(4 * sizes[-1], 64 << 20)))
    dist.destroy_process_group()
    return {"path": path, "times": times}


def _listen(scope: str) -> socket.socket:
    if scope == "loopback":
        return socket.create_server(("127.0.0.1", 0))
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", 0))


def main() -> None:
    listener = _listen(sys.argv[1]) if sys.argv[1:] else None
    remote_ranks.serve(
        {
            "describe": functools.partial(describe, listener),
            "measure": functools.partial(measure, listener),
        }
    )


if __name__ == "__main__":
    main()
