"""Runs the training of gpu_costs_rank.py on emulated hosts, and measures what a bucket costs."""

import collections
import contextlib
import functools
import pathlib
import time
from typing import NamedTuple
from unittest import mock

import paths
from cluster import HERE, REPOSITORY, STAND_IN, Zygote
from gpu_ranks import Gpus, emulated
from timing import pause

from bench.bed.processes import ONE_THREAD, Server

PATIENCE = 60.0  # many ranks share few cores, and none of them fails
JOB_LIMIT = 240  # seconds
STAND_IN_THREAD = "gpu-stream"


class Shape(NamedTuple):
    hosts: int
    gpus: int  # per host

    def __str__(self):
        return f"{self.hosts} x {self.gpus}"


class RankCosts(NamedTuple):
    """What one rank has spent per bucket."""

    counts: collections.Counter  # of the stand-in and of papilio.stats()
    threads: list  # the seconds and the name of each thread, without its idle costs
    wall_seconds: float
    bucket_bytes: int
    largest_batch: int


def thread_times(ranks):
    """Returns the processor seconds of each rank's threads, by their id and name."""
    times = []
    for rank in ranks:
        times.append({})
        for task in pathlib.Path(f"/proc/{rank.pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended
                name = (task / "comm").read_text().strip()
                if name != STAND_IN_THREAD:
                    nanoseconds = int((task / "schedstat").read_text().split()[0])
                    times[-1][task.name, name] = nanoseconds / 1e9
    return times


def timed(ranks, action):
    """Returns the action's result, its duration, and the time that each thread has spent in it."""
    began = time.monotonic()
    before = thread_times(ranks)
    middle = (began + time.monotonic()) / 2
    result = action()
    ended = time.monotonic()
    after = thread_times(ranks)
    duration = (ended + time.monotonic()) / 2 - middle
    spent = [
        {thread: seconds - old.get(thread, 0) for thread, seconds in new.items()}
        for old, new in zip(before, after, strict=True)
    ]
    return result, duration, spent


@functools.cache
def baseline_server(checkout):
    """Forks ranks with the papilio of another checkout, but with our stand-in and rank program."""
    environment = ONE_THREAD | {
        "GPU_COSTS_BASELINE": str(checkout),
        "LD_PRELOAD": STAND_IN,
        "PYTHONPATH": f"{REPOSITORY}:{HERE}",
    }
    # Earlier versions add these from a background thread, which the stand-in forbids.
    names = ("NCCL_NVLS_ENABLE", "TORCH_NCCL_NAN_CHECK", "TORCH_NCCL_BLOCKING_WAIT")
    environment |= dict.fromkeys((*names, "TORCH_NCCL_ASYNC_ERROR_HANDLING"), "0")
    return Server(["gpu_costs_baseline", "torch._dynamo", "worker", "stand_in"], environment)


def launch(shape, net, route, baseline):
    environment = {"PAPILIO_GPU_ROUTE": "direct"} if route == "direct" else {}
    server = baseline_server(baseline) if baseline else Zygote.get("stand-in")
    with mock.patch.object(Zygote, "get", return_value=server):
        return Gpus(shape.hosts * shape.gpus, net, environment, init=False)


def measure(shape, steps, route="tcp", baseline=None, with_times=False):
    """Returns the RankCosts of each rank. Only ``with_times`` are its times meaningful."""
    # DDP's first step has a single bucket, and the second one allocates memory for the real ones.
    warm_steps = 2 if with_times else 1
    deadline = time.monotonic() + JOB_LIMIT
    with emulated(shape.hosts) as net, launch(shape, net, route, baseline) as ranks:

        def run(statement):
            source = f"from gpu_costs_rank import *\n{statement}"
            return ranks.run(source, timeout=max(1, deadline - time.monotonic()))

        start = f"Training({route!r}, {PATIENCE}, {warm_steps}); result = BUCKETS, BUCKET_BYTES"
        buckets_per_step, bucket_bytes = run(start)[0]
        counts, duration, busy = timed(
            ranks, lambda: run(f"result = Training.current.run({steps})")
        )
        # The idle costs are scaled to the duration of the steps, and so is their noise.
        idle_seconds = max(2, duration / 4) if with_times else 0
        _, idle_duration, idle = timed(ranks, lambda: pause(idle_seconds, why="an idle period"))
        checks = run(f"result = Training.current.check({steps})")
        warnings = "".join(line for rank in ranks for line in rank.errors if "papilio" in line)

    buckets = steps * buckets_per_step
    idle_share = duration / idle_duration if with_times else 0
    costs = []
    for grown, spent, spent_idle, check in zip(counts, busy, idle, checks, strict=True):
        # An editable install would supply our extension to a baseline that was not built.
        extension = pathlib.Path(check["extension"])
        assert extension.is_relative_to(baseline or paths.ROOT), f"a rank has loaded {extension}"
        if check["has_routes"]:
            is_steady = grown.get(f"gpu.calls.{route}") == buckets
        else:
            is_steady = shape.gpus == 1 or check["algorithms"] == ["host_backend"]
        assert is_steady, f"some buckets were staged: {check['algorithms']}\n{warnings}"
        threads = [
            (max(0, seconds - idle_share * spent_idle.get(thread, 0)) / buckets, thread[1])
            for thread, seconds in spent.items()
        ]
        per_bucket = collections.Counter({name: count / buckets for name, count in grown.items()})
        costs.append(
            RankCosts(per_bucket, threads, duration / buckets, bucket_bytes, check["largest_batch"])
        )
    return costs
