"""One rank of a job on the test bed. It prints a record for each step until it is killed.

Inputs and gradients are known integers, so the rank can check every element of every result.
"""

import functools
import itertools
import json
import os
import pathlib
import resource
import sys
import time
import zlib
from collections.abc import Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist

import papilio

FLOATS_PER_MIB = 1 << 18
LEARNING_RATE = 2**-10  # A power of two keeps the weights exact.
_PERIOD = 1024  # steps
_BLOCK = 1 << 16  # elements


@functools.cache
def _integers(count: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randint(1, 1024, (count,), generator=generator, dtype=torch.float32)


def pattern(step: int, size: int) -> torch.Tensor:
    """Rank r contributes 2**r times this tensor in that step."""
    return _integers(size + _PERIOD)[step % _PERIOD :][:size]


def is_mean(result: torch.Tensor, values: torch.Tensor, ranks: Sequence[int]) -> bool:
    # This is part of the measured time. Blocks that fit the cache need no fresh memory.
    factor = sum(2**rank for rank in ranks) / len(ranks)
    return all(
        ((got / given).sub_(factor).abs_().max() <= 1e-6 * factor).item()
        for got, given in zip(result.split(_BLOCK), values.split(_BLOCK), strict=True)
    )


def _check(gradient: torch.Tensor, values: torch.Tensor) -> dict[str, Any]:
    """Compares the gradient with the mean of all ranks, or else of the reported contributors."""
    if is_mean(gradient, values, range(dist.get_world_size())):
        return {"counted": dist.get_world_size(), "wrong": False}
    report = papilio.last_report() if dist.get_backend() == "papilio" else None
    if report is None or report.numel != len(values):
        return {"counted": 0, "wrong": True}
    right = all(
        is_mean(gradient[c.start : c.stop], values[c.start : c.stop], c.contributors)
        for c in report.chunks
    )
    return {"counted": min(len(c.contributors) for c in report.chunks), "wrong": not right}


class Model(torch.nn.Module):
    """Its gradient equals its input. Frozen weights only enlarge the state, as in fine-tuning."""

    def __init__(self, size: int, frozen: int, buffers: bool) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(size))
        # A restarted rank starts with other values, so it has to fetch all of them.
        torch.manual_seed(int(os.environ.get("PAPILIO_REJOIN", "0")))
        self.frozen = torch.nn.Parameter(torch.rand(1 + frozen), requires_grad=False)
        self.register_buffer("statistics", torch.zeros(4096) if buffers else None)
        self.buffer_checksum = 0

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        if self.statistics is not None:
            # As in batch normalization, the ranks' buffers differ until DDP's next broadcast.
            self.buffer_checksum = zlib.crc32(self.statistics.numpy())
            self.statistics += values[: len(self.statistics)] + dist.get_rank()
        return self.weight.dot(values)

    def checksum(self) -> int:
        return zlib.crc32(self.weight.detach().numpy())


def _all_reduces(size: int) -> Iterator[dict[str, Any]]:
    tensor = torch.empty(size)
    for step in itertools.count():
        torch.mul(pattern(step, size), 2 ** dist.get_rank() / dist.get_world_size(), out=tensor)
        dist.all_reduce(tensor)
        yield {"step": step + 1, **_check(tensor, pattern(step, size))}


def _training(module: Model, compute: float) -> Iterator[dict[str, Any]]:
    # All ranks start with equal weights, and DDP's first broadcast is long on slow links.
    model = torch.nn.parallel.DistributedDataParallel(module, init_sync=False)
    optimizer = torch.optim.SGD([module.weight], lr=LEARNING_RATE)
    job = papilio.attach(model, optimizer) if dist.get_backend() == "papilio" else None
    for iteration in itertools.count():
        step, states, joined = iteration, 0, True
        if job:
            step, states, joined = job.step, job.states_received, job.joined
        values = pattern(step, len(module.weight))
        time.sleep(compute)
        (model(values) * 2 ** dist.get_rank()).backward()
        record = _check(module.weight.grad, values)
        optimizer.step()
        optimizer.zero_grad()
        # Steps outside the job do not count, including the one at whose end the rank joins.
        if not job or (joined and job.joined and job.states_received == states):
            record |= {"step": step + 1, "states": states, "buffers": module.buffer_checksum}
            record["frozen"] = zlib.crc32(module.frozen.numpy()[::1024].copy())
            yield record | {"weights": module.checksum()}


def _condition() -> dict[str, Any]:
    stats = papilio.stats()
    pages = int(pathlib.Path("/proc/self/statm").read_text().split()[1])
    return {
        "link": stats.get("link", {}),
        "rejected": stats.get("rejected", {}),
        "lanes": [peer.lane for peer in papilio.peers()],
        "memory_mib": pages * resource.getpagesize() / 2**20,
        "descriptors": len(os.listdir("/proc/self/fd")),
    }


def main(
    mib: float,
    backend: str = "papilio",
    ddp: bool = True,
    compute: float = 0.1,
    frozen_mib: int = 0,
    buffers: bool = False,
    store_rank: int = 0,
) -> None:
    """Averages ``mib`` MiB per step. A DDP step first waits for ``compute`` seconds."""
    if store_rank == 0:
        dist.init_process_group(backend)
    else:
        rank, ranks, port = (int(os.environ[k]) for k in ("RANK", "WORLD_SIZE", "MASTER_PORT"))
        store = dist.TCPStore(os.environ["MASTER_ADDR"], port, ranks, rank == store_rank)
        dist.init_process_group(backend, store=store, rank=rank, world_size=ranks)
    print("the group has started", flush=True)
    size, frozen = int(mib * FLOATS_PER_MIB), frozen_mib * FLOATS_PER_MIB
    end = time.monotonic()
    for record in _training(Model(size, frozen, buffers), compute) if ddp else _all_reduces(size):
        begin, end = end, time.monotonic()
        record |= {"rank": dist.get_rank(), "end": end, "took": end - begin}
        if backend == "papilio":
            record |= _condition()
        # A single write keeps the log messages of other threads out of the line.
        os.write(1, f"step record: {json.dumps(record)}\n".encode())


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
