"""How much host memory this process may still use, and large buffers in it."""

import contextlib
import math
import mmap
import pathlib
import re
import weakref
from collections.abc import Iterator

import torch

_PORTABLE = 1  # cudaHostRegisterPortable
_WIPE_ON_FORK = 18  # MADV_WIPEONFORK
# By controller: the files with the limits and the usage, and the prefix of the statistics.
_CGROUP_FILES = {
    "": (("memory.max", "memory.high"), "memory.current", ""),
    "memory": (("memory.limit_in_bytes",), "memory.usage_in_bytes", "total_"),
}


def _sum_of(pattern: str, path: pathlib.Path) -> int:
    return sum(map(int, re.findall(rf"^{pattern}:? +(\d+)", path.read_text(), re.MULTILINE)))


def _cgroups(root: pathlib.Path) -> Iterator[tuple[int, int]]:
    """Yields each limit with the bytes that are left of it.

    SLURM limits an ancestor of the process's cgroup, and a container sees its own as root.
    """
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controller, name = line.split(":", 2)
        if controller not in _CGROUP_FILES:
            continue
        limits, usage, prefix = _CGROUP_FILES[controller]
        own = pathlib.PurePath(name.lstrip("/"))
        for cgroup in (own, *own.parents):
            folder = root / "sys/fs/cgroup" / controller / cgroup
            for limit in limits:
                with contextlib.suppress(OSError, ValueError):  # no limit is written as "max"
                    most = int((folder / limit).read_text())
                    left = most - int((folder / usage).read_text())
                    with contextlib.suppress(OSError):  # the kernel can drop the cached files
                        left += _sum_of(f"{prefix}(?:in)?active_file", folder / "memory.stat")
                    yield most, left


def unused(root: pathlib.Path = pathlib.Path("/")) -> int:
    """The bytes that are left without swapping, or 0 if the host does not tell."""
    left = 0
    with contextlib.suppress(OSError):
        left = 1024 * _sum_of("MemAvailable", root / "proc/meminfo")
        left = min([left, *(rest for _, rest in _cgroups(root))])
    return max(0, left)


def with_swap(root: pathlib.Path = pathlib.Path("/")) -> tuple[float, float]:
    """The bytes that this process could still get, and those of its whole host or container.

    They are infinite if the host does not tell.
    """
    try:
        meminfo = root / "proc/meminfo"
        swap = 1024 * _sum_of("SwapFree", meminfo)
        total = 1024 * _sum_of("(?:Mem|Swap)Total", meminfo)
        limits = [limit + swap for limit, _ in _cgroups(root)]
    except OSError:
        return math.inf, math.inf
    return unused(root) + swap or math.inf, min([total or math.inf, *limits])


def host_buffer(size: int, gpu: torch.device | None) -> torch.Tensor:
    """Bytes whose pages stay in place when a data loader forks."""
    if gpu is not None:
        return pinned_buffer(size, torch.uint8, gpu)
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    for advice in (_WIPE_ON_FORK, mmap.MADV_HUGEPAGE):
        with contextlib.suppress(OSError):
            memory.madvise(advice)
    return torch.frombuffer(memory, dtype=torch.uint8)


def pinned_buffer(size: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """torch's allocator would round its size up to a power of two."""
    # A shared mapping keeps its pages when a data loader forks.
    memory = mmap.mmap(-1, size * dtype.itemsize)
    buffer = torch.frombuffer(memory, dtype=dtype)
    with torch.cuda.device(device):
        if int(torch.cuda.cudart().cudaHostRegister(buffer.data_ptr(), len(memory), _PORTABLE)):
            with contextlib.suppress(RuntimeError):  # the next kernel reports and clears the error
                torch.zeros(1, device=device)
        else:
            weakref.finalize(buffer, _unpin, buffer.data_ptr(), memory, device).atexit = False
    return buffer


def _unpin(address: int, memory: mmap.mmap, device: torch.device) -> None:
    """It holds ``memory`` until the GPU is done with it."""
    with contextlib.suppress(RuntimeError), torch.cuda.device(device):
        torch.cuda.synchronize()
        torch.cuda.cudart().cudaHostUnregister(address)
