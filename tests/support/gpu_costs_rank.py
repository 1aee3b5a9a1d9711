"""The DDP training whose buckets `make gpu-costs` measures. It also runs on older commits."""

import collections
import datetime
import os
import time

import stand_in
import torch
import torch.distributed as dist

import papilio
from papilio import _native

BUCKET_BYTES = 25 << 20
# The first bucket leaves at once, so that only the others can share a batch.
BUCKETS = 3
START_LIMIT = 150  # seconds


class Model(torch.nn.Module):
    """Each parameter fills one bucket. They share their memory, so that 32 ranks fit a machine."""

    def __init__(self):
        super().__init__()
        values = torch.zeros(BUCKET_BYTES // 4, device="cuda")
        self.weights = torch.nn.ParameterList(torch.nn.Parameter(values) for _ in range(BUCKETS))

    def forward(self, factor):
        return sum(weight.sum() for weight in self.weights) * factor


class Training:
    current = None

    def __init__(self, route, patience, warm_steps):
        timeout = datetime.timedelta(seconds=3 * patience)
        options = papilio.Options(patience=patience)
        dist.init_process_group("papilio", timeout=timeout, pg_options=options)
        await_route(route)
        self.model = torch.nn.parallel.DistributedDataParallel(Model(), init_sync=False)
        self.run(warm_steps)
        Training.current = self

    def run(self, steps):
        """Returns how much each counter has grown in the backward passes."""
        grown = collections.Counter()
        for _ in range(steps):
            self.model.zero_grad()
            # In its first ten forward passes, DDP itself synchronizes to log its timings.
            loss = self.model(dist.get_rank() + 1.0)
            before = counters()
            loss.backward()
            grown += counters() - before
        torch.cuda.synchronize()
        return grown

    def check(self, steps):
        """Checks the last gradients and the reports of the last steps."""
        expected = (dist.get_world_size() + 1) / 2
        for weight in self.model.parameters():
            for extreme in weight.grad.aminmax():
                assert abs(extreme.item() / expected - 1) < 1e-5, "a gradient is wrong"
        reports = papilio.reports(last=steps * BUCKETS)
        assert [report.nbytes for report in reports] == [BUCKET_BYTES] * steps * BUCKETS, reports
        assert {report.outcome for report in reports} == {"complete"}, reports
        return {
            "algorithms": sorted({report.algorithm for report in reports}),
            "extension": _native.load().__file__,
            "has_routes": has_routes(),
            "largest_batch": papilio.stats().get("gpu", {}).get("largest_batch", 1),
        }


def has_routes():
    return hasattr(_native.load(), "try_gpu_direct")


def counters():
    """Returns the stand-in's counters and Papilio's, with names such as "bytes.gpu.sent"."""
    found = collections.Counter(stand_in.counts())

    def add(prefix, stats):
        for name, value in stats.items():
            if isinstance(value, dict):
                add(f"{prefix}{name}.", value)
            else:
                found[prefix + name] = value

    add("", papilio.stats())
    return found


def await_route(route):
    """NCCL, the kernels and the routes start in the background, while calls are staged."""
    tensor = torch.zeros(1 << 18, device="cuda")  # hosts with one GPU stage smaller ones
    deadline = time.monotonic() + START_LIMIT
    while True:
        dist.all_reduce(tensor)
        if has_routes():
            started = counters()[f"gpu.calls.{route}"] > 0
        else:
            is_alone = os.environ["LOCAL_WORLD_SIZE"] == "1"
            started = is_alone or papilio.last_report().algorithm == "host_backend"
        ranks_started = torch.tensor(int(started))
        dist.all_reduce(ranks_started)
        if ranks_started.item() == dist.get_world_size():
            return
        assert time.monotonic() < deadline, f"the route {route} has not started"
        time.sleep(0.3)  # poll: the start needs the processors
