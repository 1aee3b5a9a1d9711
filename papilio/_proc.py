"""What the kernel tells in /proc and in the cgroups. The launcher uses it, so it needs no torch.

A file that is missing or unreadable, such as that of a process that has ended, counts as empty.
"""

import contextlib
import math
import os
import pathlib
import re
import stat
import sys
from collections.abc import Iterator

# By controller: the files with the limits and the usage, and the prefix of the statistics.
_CGROUP_FILES = {
    "": (("memory.max", "memory.high"), "memory.current", ""),
    "memory": (("memory.limit_in_bytes",), "memory.usage_in_bytes", "total_"),
}


def _read(path: str) -> str:
    with contextlib.suppress(OSError):
        return pathlib.Path("/proc", path).read_text(errors="replace")
    return ""


def _field(path: str, name: str) -> str:
    """From a file with lines of the form ``name: value``."""
    found = re.search(rf"^{name}\s*:(.*)", _read(path), re.MULTILINE)
    return found[1].strip() if found else ""


# The host.


def boot_id() -> str:
    return _read("sys/kernel/random/boot_id")


def cpu_model() -> str:
    return _field("cpuinfo", "model name")


def nvidia_driver() -> str:
    return _read("driver/nvidia/version")


def running_threads() -> int:
    """Those that have a processor or wait for one, including the caller."""
    found = re.search(r"(\d+)/", _read("loadavg"))
    return int(found[1]) if found else 1


def unix_sockets() -> list[str]:
    """A line for each socket, which ends with its name."""
    return _read("net/unix").split("\n")


# Processes.


def _stat(pid: int, thread: int | None = None) -> list[str]:
    """The fields after the name, which may contain any character."""
    path = f"{pid}/task/{thread}/stat" if thread else f"{pid}/stat"
    return _read(path).rpartition(")")[2].split()


def exists(pid: int) -> bool:
    return os.path.exists(f"/proc/{pid}")


def is_alive(pid: int) -> bool:
    """A process that nobody has reaped exists, but has no command line."""
    return bool(_read(f"{pid}/cmdline"))


def state(pid: int) -> str:
    """The letter that ps shows, such as "T" for a stopped process."""
    return "".join(_stat(pid)[:1])


def is_in_session(pid: int, leader: int) -> bool:
    return _stat(pid)[3:4] == [str(leader)]


def handles(pid: int, signal: int) -> bool:
    """Whether that process has installed a handler for the signal."""
    return bool(int(_field(f"{pid}/status", "SigCgt") or "0", 16) >> (signal - 1) & 1)


def processor_seconds(pid: int, thread: int | None = None) -> float:
    """Including those of the children that it has reaped."""
    return sum(map(int, _stat(pid, thread)[11:15])) / os.sysconf("SC_CLK_TCK")


def _bytes_moved(path: str) -> int:
    return sum(map(int, re.findall(r"^[rw]char: (\d+)", _read(path), re.MULTILINE)))


def bytes_moved(pid: int) -> int:
    """What it has read and written, except with send() and recv()."""
    return _bytes_moved(f"{pid}/io")


def bytes_moved_by_own(thread: int) -> int:
    return _bytes_moved(f"self/task/{thread}/io")


def family(pid: int) -> Iterator[int]:
    """The process and its descendants. Each thread has its own list of children."""
    yield pid
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            for child in _read(f"{pid}/task/{thread}/children").split():
                yield from family(int(child))


def open_files(pid: int, for_writing: bool = False) -> Iterator[str]:
    """The target of each descriptor: a path, or a text such as ``socket:[INODE]``."""
    with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as descriptors:
        for descriptor in descriptors:
            with contextlib.suppress(OSError):
                if not for_writing or descriptor.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:
                    yield os.readlink(descriptor)


def descriptor_count() -> int:
    return len(os.listdir("/proc/self/fd"))


def path_of(descriptor: int) -> str:
    """Through which another process opens a file of this one."""
    return f"/proc/{os.getpid()}/fd/{descriptor}"


def pid_namespace() -> int:
    return os.stat("/proc/self/ns/pid").st_ino


# Memory.


def own_memory() -> dict[str, int]:
    """The sizes of this process in bytes, by names such as ``VmRSS``."""
    sizes = re.findall(r"^(\w+):\s+(\d+) kB", _read("self/status"), re.MULTILINE)
    return {name: 1024 * int(size) for name, size in sizes}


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


def unused_memory(root: pathlib.Path = pathlib.Path("/")) -> int:
    """The bytes that are left without swapping, or 0 if the host does not tell."""
    left = 0
    with contextlib.suppress(OSError):
        left = 1024 * _sum_of("MemAvailable", root / "proc/meminfo")
        left = min([left, *(rest for _, rest in _cgroups(root))])
    return max(0, left)


def memory_with_swap(root: pathlib.Path = pathlib.Path("/")) -> tuple[float, float]:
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
    return unused_memory(root) + swap or math.inf, min([total or math.inf, *limits])


def available_memory() -> int:
    """The most bytes that this process should allocate for data from others."""
    return int(min(*memory_with_swap(), sys.maxsize))
