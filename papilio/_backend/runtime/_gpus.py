"""What the extension needs to know about this process's GPUs. It calls these from its threads."""

import contextlib
import functools
import hashlib
import logging
import os
import sys
import threading
import traceback
from collections.abc import Iterable

import torch
import torch.distributed as dist

from papilio import _native
from papilio._backend.group.group import Group
from papilio._backend.runtime import (
    _callbacks,
    _gpu_trial,
    _kernels,
    _nccl_environment,
    _nccl_groups,
)
from papilio._log import logger
from papilio._options import log


@functools.cache
def install() -> None:
    """Call it before the first group. Counting the GPUs does not initialize CUDA."""
    sees_gpu = torch.cuda.device_count() > 0
    _native.load().set_gpu_hooks(
        sees_gpu,
        sys.modules[__name__],
        _kernels.nvrtc_libraries() if sees_gpu else [],
        _kernels.cache_folder() if sees_gpu else "",
        _forced_route(),
        (shared_queue() or "") if os.environ.get("LOCAL_RANK", "0") == "0" else "",
    )
    if sees_gpu:
        _nccl_environment.add_variables()
        _callbacks.install()


def before_group(gpu_direct: str) -> None:
    """Call it for each group whose tensors could take the GPUs' own path."""
    if torch.cuda.device_count() > 0:
        _gpu_trial.prepare(gpu_direct, _forced_route().replace("fastest", "auto"))


def shared_queue() -> str | None:
    """The slices are submitted when a bucket is ready, which is behind the queued backward pass."""
    if os.environ.get("CUDA_DEVICE_MAX_CONNECTIONS", "").strip() != "1":
        return None
    return (
        "CUDA_DEVICE_MAX_CONNECTIONS=1 gives all streams of a GPU one queue, so Papilio's "
        "all-reduces between hosts cannot overlap with the backward pass; unset it, or set it to 8"
    )


def _forced_route() -> str:
    route = os.environ.get("PAPILIO_GPU_ROUTE", "").strip().lower() or "auto"
    if route not in ("auto", "fastest", "tcp", "rdma", "direct", "nccl"):
        raise ValueError(
            f"papilio: PAPILIO_GPU_ROUTE={route!r} is not allowed; use auto, fastest, tcp, rdma, "
            "direct or nccl"
        )
    return route


def watch(group: Group, tensors: Iterable[torch.Tensor]) -> None:
    """Ends the process if a GPU of these tensors fails, even if no collective uses it."""
    for device in {tensor.device for tensor in tensors if tensor.is_cuda}:
        group.watch_device(device)


def identify(host_backend: str, index: int) -> int:
    """A number that is equal for ranks that NCCL would refuse, or 0 if NCCL must not run."""
    if host_backend != "auto" and not host_backend.lower().startswith("nccl"):
        return os.getpid()
    if not dist.is_nccl_available():
        _say_once("this torch has no NCCL, so GPU tensors go through host memory")
        return 0
    return _number_of(index)


def has_nccl_groups() -> bool:
    return bool(_nccl_groups.of_program())


@functools.cache
def _number_of(index: int) -> int:
    """The index differs between ranks that see different GPUs, but the UUID does not."""
    name = f"{torch.cuda.get_device_properties(index).uuid} {os.environ.get('NCCL_HOSTID', '')}"
    is_sharing_enabled = os.environ.get("NCCL_MULTI_RANK_GPU_ENABLE") == "1"
    if is_sharing_enabled and torch.cuda.nccl.version() >= (2, 30):
        name += f" {os.getpid()}"
    return int.from_bytes(hashlib.blake2s(name.encode(), digest_size=8).digest(), "little") | 1


@functools.cache
def _say_once(text: str) -> None:
    if os.environ.get("LOCAL_RANK", "0") == "0":
        log(f"papilio: rank {os.environ.get('RANK', '?')}: {text}")


def nccl_timeout() -> float:
    """For so many seconds, a stream may wait for a slow peer in the program's own NCCL groups."""
    timeouts = (backend.options._timeout for backend in _nccl_groups.of_program())
    return max((timeout.total_seconds() for timeout in timeouts), default=0.0)


def before_exit() -> None:
    """The process is about to end without its exit handlers."""
    with contextlib.suppress(Exception):
        sys.stdout.flush()
        frame = sys._current_frames()[threading.main_thread().ident or 0]
        place = "".join(traceback.format_stack(frame, limit=8))
        logger.error(f"papilio: the program was here:\n{place.rstrip()}")
        logging.shutdown()
