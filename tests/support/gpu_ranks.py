"""Ranks with a GPU each: on the stand-in, or on hardware if DEVICE_UNDER_TEST is "cuda"."""

import contextlib
import os

import torch
from cluster import Cluster, Zygote

from papilio.bench import hosts

DEVICE = "cuda" if os.environ.get("DEVICE_UNDER_TEST") == "cuda" else "stand-in"
# For tests that run on one host and, with root, on two emulated ones.
HOST_COUNTS = [1] if hosts.unavailable() else [1, 2]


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
    visible = os.environ.get("CUDA_VISIBLE_DEVICES") if DEVICE == "cuda" else None
    return visible.split(",") if visible else list(map(str, range(count)))


class Gpus(Cluster):
    """With a ``net``, the ranks fill its hosts in order, and each sees its host's GPUs."""

    def __init__(self, n, net=None, environment=None, **options):
        environment = {"DEVICE_UNDER_TEST": DEVICE} | (environment or {})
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
            )
        super().__init__(n, net=net, environment=environment, environments=own, **options)
