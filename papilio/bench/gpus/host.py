"""The agent of one host, which machines.py starts.

The agent of the first host gets the argument "loopback" or "public", and listens
there for the store.
"""

import functools
import socket
import sys
import time

import torch
import torch._dynamo  # optimizers import it, which takes seconds in each forked rank
import torch.distributed as dist

from papilio import _native
from papilio._backend.runtime import _gpus
from papilio.bench import environment
from papilio.bench.gpus import agents, rank

_MEASURABLE = 0.02  # seconds


def _operations_per_second() -> float:
    """Of matrix products in bfloat16, which grow until they take long enough to be measured."""
    for size in (256, 512, 1024, 2048, 4096):
        matrix = torch.ones(size, size, dtype=torch.bfloat16, device="cuda")
        for _ in range(2):  # the first product loads its kernel
            begin = time.perf_counter()
            (matrix @ matrix)[0, 0].item()
            seconds = time.perf_counter() - begin
        if seconds > _MEASURABLE:
            break
    return 2 * size**3 / seconds


def describe() -> dict:
    indices = range(torch.cuda.device_count() if torch.cuda.is_available() else 0)
    facts = {
        "gpus": [torch.cuda.get_device_name(index) for index in indices],
        "cuda": torch.version.cuda,
        "nccl": ".".join(map(str, torch.cuda.nccl.version())) if dist.is_nccl_available() else None,
        "rdma_obstacle": _native.load().obstacle_to_gpu_direct(),
        "environment": environment.collect(),
    }
    if indices:
        facts["free_bytes"] = min(torch.cuda.mem_get_info(index)[0] for index in indices)
        facts["operations_per_second"] = _operations_per_second()
    return facts


def check_kernels(index: int, megabytes: int) -> dict:
    _gpus.install()
    try:
        rates = _native.load().check_kernels(index, megabytes << 20)
    except RuntimeError as error:
        return {"error": str(error)}
    fields = ("kernel", "memory", "bytes_per_second")
    return {"rates": [{name: getattr(rate, name) for name in fields} for rate in rates]}


def _listen(scope: str) -> socket.socket:
    if scope == "loopback":
        return socket.create_server(("127.0.0.1", 0))
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", 0))


def main() -> None:
    listener = _listen(sys.argv[1]) if sys.argv[1:] else None
    agents.serve(
        {
            "port": lambda: listener and listener.getsockname()[1],
            "describe": describe,
            "check_kernels": check_kernels,
            "measure": functools.partial(rank.measure, listener),
        }
    )
