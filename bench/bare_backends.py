"""Registers the yardsticks of docs/benchmarks.md (bench/bare): bare, bare_strict and bare_tcp.

python -m papilio.bench --import bench.bare_backends --interleave papilio,gloo,bare
"""

import datetime
import functools
import importlib.util
import os
import pathlib
import socket
import types

import torch.distributed as dist

LIBRARY = pathlib.Path(__file__).resolve().parent.parent / "build" / "release" / "papilio_bare.so"


@functools.cache
def _native() -> types.ModuleType:
    spec = importlib.util.spec_from_file_location(LIBRARY.stem, LIBRARY)
    if spec is None or spec.loader is None or not LIBRARY.exists():
        raise NotImplementedError(f"there is no {LIBRARY}; `make build` builds it")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _over_memory(
    store: dist.Store, rank: int, size: int, _timeout: datetime.timedelta, saves: bool = False
) -> object:
    if rank == 0:
        store.set("file", f"/proc/{os.getpid()}/fd/{os.memfd_create('bare')}")
    with open(store.get("file"), "r+b") as file:
        return _native().over_memory(rank, size, file.fileno(), saves)


def _connect(store: dist.Store, rank: int, other: int) -> int:
    if rank < other:
        with socket.create_server(("127.0.0.1", 0)) as door:
            store.set(f"{rank}-{other}", str(door.getsockname()[1]))
            link = door.accept()[0]
    else:
        link = socket.create_connection(("127.0.0.1", int(store.get(f"{other}-{rank}"))))
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return link.detach()


def _over_sockets(store: dist.Store, rank: int, size: int, _timeout: datetime.timedelta) -> object:
    sockets = [-1 if other == rank else _connect(store, rank, other) for other in range(size)]
    return _native().over_sockets(rank, size, sockets)


dist.Backend.register_backend("bare", _over_memory, devices=["cpu"])
dist.Backend.register_backend(
    "bare_strict", functools.partial(_over_memory, saves=True), devices=["cpu"]
)
dist.Backend.register_backend("bare_tcp", _over_sockets, devices=["cpu"])
