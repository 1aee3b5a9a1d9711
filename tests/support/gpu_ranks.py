"""Ranks with a GPU each: on the stand-in, or on hardware if DEVICE_UNDER_TEST is "cuda"."""

import contextlib
import os

import torch
from cluster import STAND_IN, Cluster, Zygote

from papilio.bench import hosts
from papilio.bench.gpus.machines import nccl_variables

DEVICE = "cuda" if os.environ.get("DEVICE_UNDER_TEST") == "cuda" else "stand-in"
# For tests that run on one host and, with root, on two emulated ones.
HOST_COUNTS = [1] if hosts.unavailable() else [1, 2]


def if_emulated(count):
    """Returns the parameters of a test that needs so many hosts: none without root."""
    return [] if hosts.unavailable() else [count]


def preload(module):
    Zygote.get(DEVICE).load(module)


@contextlib.contextmanager
def emulated(count):
    """Yields the ``net`` of so many hosts."""
    if count == 1:
        yield None
    else:
        with contextlib.closing(hosts.Hosts(count)) as net:
            yield net


def visible_gpus():
    count = torch.cuda.device_count() if DEVICE == "cuda" else 8
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return visible.split(",") if visible else list(map(str, range(count)))


class Gpus(Cluster):
    """With a ``net``, the ranks fill its hosts in order, and each sees its host's GPUs. If
    there are too few GPUs, NCCL takes each rank for a host, so that it accepts them."""

    def __init__(self, n, net=None, environment=None, by_rank=None, **options):
        """``by_rank`` maps ranks to environment variables that only they get."""
        environment = {"DEVICE_UNDER_TEST": DEVICE} | (environment or {})
        if DEVICE == "stand-in":  # for the child process that tries GPU-direct
            environment["LD_PRELOAD"] = STAND_IN
        places = [rank * len(net.names) // n if net else 0 for rank in range(n)]
        gpus, own = visible_gpus(), []
        for rank, host in enumerate(places):
            first, size = places.index(host), places.count(host)
            visible = dict.fromkeys(gpus[(first + i) % len(gpus)] for i in range(size))
            own.append(
                {
                    "LOCAL_RANK": str(rank - first),
                    "LOCAL_WORLD_SIZE": str(size),
                    "GROUP_RANK": str(host),
                    "CUDA_VISIBLE_DEVICES": ",".join(visible),
                }
                | nccl_variables("test", rank, n > len(gpus))
                | (by_rank or {}).get(rank, {})
            )
        super().__init__(n, net=net, environment=environment, environments=own, **options)
