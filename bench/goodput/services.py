"""Serves torchrun's rendezvous or torchft's lighthouse: services.py NAME ADDRESS PORT TIMEOUT."""

import signal
import sys

import torch.distributed as dist

from bench.goodput.plan import RANKS


def serve(name: str, address: str, port: int, timeout: int) -> object:
    if name == "rendezvous":
        return dist.TCPStore(address, port, is_master=True, wait_for_workers=False)
    from bench.goodput.with_torchft import LighthouseServer

    # The join timeout follows a failed all-reduce, which has already detected the fault.
    limits = {"join_timeout_ms": timeout * 200, "heartbeat_timeout_ms": timeout * 1000}
    return LighthouseServer(f"{address}:{port}", min_replicas=RANKS, **limits)


if __name__ == "__main__":
    server = serve(*sys.argv[1:3], *map(int, sys.argv[3:]))
    signal.pause()
