"""What one rank measures. Each function checks its results, and returns its times by name."""

import collections
import contextlib
import datetime
import gc
import os
import socket
import time
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import papilio
from papilio.bench.gpus import gpt

SMALL_BATCH = "DDP step, small batch"
COMPUTE = "DDP step, large batch, no_sync()"
OVERLAPPED = "DDP step, large batch"
FULL = "DDP step, small batch, full GPU"
GPT_STEP = "GPT step"
ATTACHED = "GPT step with attach()"

_WARM_UP = 2
_FEWEST_CALLS, _MOST_CALLS = 3, 11
_BUDGET = 1.0  # seconds for one figure, unless the fewest calls take longer
_STEPS = 4  # in one timed call, so that the CPU can run ahead of the GPU
_WIDTH = 1024  # of the linear model's layers, so each has 4 MiB
_BATCH = 64
_HEADROOM = 6 << 20  # bytes of a nearly full GPU


def gpu_calls() -> collections.Counter[str]:
    """The calls that Papilio has kept on the GPU, by route."""
    if dist.get_backend() != "papilio":
        return collections.Counter()
    counts = papilio.stats().get("gpu", {})
    return collections.Counter(counts.get("calls", {}), forwarded=counts.get("forwarded", 0))


def _anybody(condition: bool) -> bool:
    """It is also a barrier."""
    flag = torch.full((1,), float(condition), device="cuda")
    dist.all_reduce(flag, dist.ReduceOp.MAX)
    return bool(flag.item())


def _time(
    prepare: Callable[[int], object], call: Callable[[], object], check: Callable[[int], bool]
) -> dict:
    """``prepare`` and ``check`` get the number of the call, and are not timed."""
    seconds: list[float] = []
    routes: set[str] = set()
    correct = True
    for number in range(_WARM_UP + _MOST_CALLS):
        prepare(number)
        if _anybody(len(seconds) >= _FEWEST_CALLS and sum(seconds) > _BUDGET):
            break
        before = gpu_calls()
        begin = time.perf_counter()
        call()
        torch.cuda.synchronize()
        end = time.perf_counter()
        if number >= _WARM_UP:
            seconds.append(end - begin)
            routes.update(gpu_calls() - before or ["staged"])
        correct = check(number) and correct
    return {"seconds": seconds, "routes": sorted(routes), "correct": correct}


def _size_name(nbytes: int) -> str:
    return f"{nbytes >> 10} KiB" if nbytes % (1 << 20) else f"{nbytes >> 20} MiB"


def _time_collective(kind: str, nbytes: int, dtype: torch.dtype = torch.float32) -> dict[str, dict]:
    """The sums of these integers are exact, and a stale or misplaced piece has other values."""
    rank, ranks = dist.get_rank(), dist.get_world_size()
    modulus = 251 if dtype == torch.float32 else max(2, min(31, 256 // ranks))
    pattern = torch.arange(nbytes // dtype.itemsize // ranks * ranks, device="cuda")
    whole = torch.empty_like(pattern, dtype=dtype)
    part = whole.chunk(ranks)[0].clone()

    def input_of(source: int, number: int) -> torch.Tensor:
        return ((pattern + 7 * source + number) % modulus).to(dtype)

    def prepare(number: int) -> None:
        part.copy_(whole.copy_(input_of(rank, number)).chunk(ranks)[rank])

    def check(number: int) -> bool:
        inputs = (input_of(source, number) for source in range(ranks))
        if kind == "broadcast":
            return torch.equal(whole, next(inputs))
        if kind == "all-gather":
            parts = [one.chunk(ranks)[source].clone() for source, one in enumerate(inputs)]
            return torch.equal(whole, torch.cat(parts))
        total = sum(inputs, torch.zeros_like(whole))
        if kind == "reduce-scatter":
            return torch.equal(part, total.chunk(ranks)[rank])
        return torch.equal(whole, total)

    calls = {
        "all-reduce": lambda: dist.all_reduce(whole),
        "all-gather": lambda: dist.all_gather_into_tensor(whole, part),
        "reduce-scatter": lambda: dist.reduce_scatter_tensor(part, whole),
        "broadcast": lambda: dist.broadcast(whole, 0),
    }
    # As nccl-tests defines the bandwidth of the bus.
    passes = {"all-reduce": 2, "broadcast": ranks / (ranks - 1)}.get(kind, 1)
    name = f"{kind} of {_size_name(nbytes)}" + " in bf16" * (dtype == torch.bfloat16)
    bus_bytes = nbytes * passes * (ranks - 1) / ranks
    return {name: _time(prepare, calls[kind], check) | {"bus_bytes": bus_bytes}}


def _time_collectives(megabytes: int) -> dict[str, dict]:
    largest = megabytes << 20
    times: dict[str, dict] = {}
    for nbytes in sorted({64 << 10, 1 << 20, largest // 4, largest}):
        times |= _time_collective("all-reduce", nbytes)
    times |= _time_collective("all-reduce", largest, torch.bfloat16)
    for kind in ("all-gather", "reduce-scatter", "broadcast"):
        times |= _time_collective(kind, largest)
    return times


class _LinearModel:
    """With identity matrices as weights, each gradient is the sum of the inputs."""

    def __init__(self, megabytes: int) -> None:
        count = max(1, megabytes // 4)
        self._layers = [torch.nn.Linear(_WIDTH, _WIDTH, bias=False) for _ in range(count)]
        for layer in self._layers:
            torch.nn.init.eye_(layer.weight)
        self._model = DistributedDataParallel(torch.nn.Sequential(*self._layers).cuda())

    def time(self, rows: int, averages: bool = True, activation_bytes: int = 0) -> dict:
        batch = torch.empty(rows, _WIDTH, device="cuda")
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

        return _time(prepare, step, check) | ({} if averages else {"routes": []})

    def time_when_full(self, activation_bytes: int) -> dict:
        """torch's cache may hold these activations and little more, as if they filled the GPU."""
        torch.cuda.empty_cache()
        allowed = torch.cuda.memory_reserved() + activation_bytes + _HEADROOM
        torch.cuda.set_per_process_memory_fraction(allowed / torch.cuda.mem_get_info()[1])
        torch.empty(activation_bytes, dtype=torch.uint8, device="cuda")
        before = torch.cuda.memory_stats()["num_alloc_retries"]
        times = self.time(_BATCH, activation_bytes=activation_bytes)
        torch.cuda.set_per_process_memory_fraction(1.0)
        return times | {"cache_releases": torch.cuda.memory_stats()["num_alloc_retries"] - before}


def _time_linear_model(megabytes: int, large_batch: int) -> dict[str, dict]:
    model = _LinearModel(megabytes)
    return {
        SMALL_BATCH: model.time(_BATCH),
        COMPUTE: model.time(large_batch, averages=False),
        OVERLAPPED: model.time(large_batch),
        FULL: model.time_when_full(max(4 * megabytes, 64) << 20),
    }


def _time_gpt(scale: gpt.Scale, attaches: bool) -> dict:
    """The loop never waits for the GPU itself, like that of a tuned script."""
    gc.collect()
    model = DistributedDataParallel(gpt.on_gpu(scale), gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4, fused=True)
    text = gpt.Text(scale.length, scale.batch, dist.get_world_size())
    job = papilio.attach(model, optimizer) if attaches else None
    losses: list[torch.Tensor] = []

    def steps() -> None:
        for _ in range(_STEPS):
            loss = model(text.batch(len(losses), dist.get_rank()))
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss.detach())

    steps()  # DDP synchronizes in its first ten steps
    times = _time(lambda _: None, steps, lambda _: bool(losses[-1] < losses[0]))
    if job:
        job.close(well=True)
    return times | {"seconds": [seconds / _STEPS for seconds in times["seconds"]]}


def _await_gpu_path(nbytes: int, limit: float) -> None:
    """Papilio stages its first calls, while NCCL starts and the self-tests run."""
    deadline = time.monotonic() + limit
    tensor = torch.zeros(nbytes // 4, device="cuda")
    while not _anybody(bool(+gpu_calls()) or time.monotonic() > deadline):
        dist.all_reduce(tensor)


def measure(
    listener: socket.socket | None,
    backend: str,
    variables: dict[str, str],
    scale_name: str,
    megabytes: int,
    start_limit: float,
    trains_gpt: bool,
) -> dict[str, dict]:
    """``variables`` include those that torchrun would set. A single rank times only the GPT."""
    os.environ.update(variables)
    rank = int(variables["RANK"])
    ranks = int(variables["WORLD_SIZE"])
    scale = gpt.SCALES[scale_name]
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
        _await_gpu_path(megabytes << 20, start_limit)
    times: dict[str, dict] = {}
    if ranks > 1:
        times |= _time_collectives(megabytes)
        times |= _time_linear_model(megabytes, scale.large_batch)
    if trains_gpt:
        times[GPT_STEP] = _time_gpt(scale, attaches=False)
    if trains_gpt and backend == "papilio":
        times[ATTACHED] = _time_gpt(scale, attaches=True)
    _anybody(False)
    dist.destroy_process_group()
    return times
