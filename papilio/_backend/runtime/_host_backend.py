"""The instances of NCCL, or of another Options.host_backend, that the extension asks for."""

import datetime
import os
import stat
import tempfile
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from papilio import _torch_compat
from papilio._backend.runtime import _nccl_environment
from papilio._options import UNNAMED_HOST_BACKENDS

# Papilio has its own limits. This one only frees the thread of a start that it has given up.
_TIMEOUT = datetime.timedelta(seconds=120)


def _nccl_on_this_device(store: dist.Store, rank: int, size: int, options: Any) -> Any:
    """Returns a group that connects in its first collective."""
    kind: Any = dist.ProcessGroupNCCL
    arguments = [store, rank, size, options]
    if kind is getattr(dist, "ProcessGroupNCCL2", None):
        # torch's own factory would guess the device from LOCAL_RANK and connect immediately.
        options.lazy_init = True
        arguments.append(torch.device("cuda", torch.cuda.current_device()))
    return kind(*arguments)


def _options(timeout: datetime.timedelta, group: str) -> Any:
    options: Any = dist.ProcessGroupNCCL.Options()
    options._timeout = timeout
    options.group_name = group
    return options


def _nccl(store: dist.Store, rank: int, size: int, timeout: datetime.timedelta, group: str) -> Any:
    torch.cuda.empty_cache()  # NCCL allocates outside this cache, which may hold the whole GPU.
    options = _options(timeout, group)
    options.is_high_priority_stream = True  # its kernels wait less for those of the backward pass
    options.config.blocking = 0  # a blocking communicator cannot be aborted during a call
    with _nccl_environment.for_papilio():
        return _nccl_on_this_device(store, rank, size, options)


def _creator(name: str) -> _torch_compat.BackendCreator | None:
    if name.lower() in ("auto", "nccl", "nccl2", "nccl-lazy", "nccl-legacy"):
        return _nccl if dist.is_nccl_available() else None
    return _torch_compat.backend_creator(name)


def meeting_folder() -> str:
    """Of this user, where the ranks of a host meet through files: needs no network and no store,
    whose process may be dead by now."""
    path = os.path.join(tempfile.gettempdir(), f"papilio-{os.getuid()}")
    os.makedirs(path, mode=0o700, exist_ok=True)
    found = os.lstat(path)
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
        raise RuntimeError(
            f"papilio: {path} is not a folder of this user alone; remove it, or set TMPDIR"
        )
    return path


def maker(settings: dict, scripts_options: Any = None) -> Callable[..., Any]:
    """Returns the function that answers the extension's ``NcclRequest``.

    ``scripts_options`` are those with which the script has asked for NCCL. Raises ValueError for a
    name that torch does not know.
    """
    name = settings["host_backend"]
    if name not in UNNAMED_HOST_BACKENDS and _creator(name) is None:
        raise ValueError(
            f"papilio: Options.host_backend={name!r} is not a backend that torch.distributed knows;"
            " use 'auto', 'nccl' or 'off'"
        )

    own_timeout = max(_TIMEOUT, datetime.timedelta(seconds=settings["patience"]))

    def make(
        name: str,
        key: str,
        rank: int,
        size: int,
        shared_store: dist.Store | None = None,
        timeout: datetime.timedelta | None = None,
    ) -> Any:
        store: dist.Store
        if shared_store is None:
            store = dist.FileStore(os.path.join(meeting_folder(), key), size)
        else:  # a client that waits for a key blocks its other users
            shared_store.check(["papilio"])  # a new client would wait for a dead server
            store = dist.PrefixStore(f"papilio-nccl-{key}", shared_store.clone())
        store.set_timeout(timeout or own_timeout)
        if timeout is None:
            creator = _creator(name)  # a split group may name another one
            assert creator is not None, f"papilio: torch.distributed has no backend {name!r}"
            return creator(store, rank, size, own_timeout, f"papilio-host-{key}")
        options = _options(timeout, f"papilio-forwarded-{key}")
        if scripts_options is not None:
            options.is_high_priority_stream = scripts_options.is_high_priority_stream
            options.config = scripts_options.config
        with _nccl_environment.for_forwarding():
            return _nccl_on_this_device(store, rank, size, options)

    return make
