"""What the kernel tells about memory and processes."""

import math
import os
import signal
import subprocess

import pytest

from papilio import _proc

pytestmark = pytest.mark.quick

UNLIMITED = {"job/task/memory.max": "max", "job/task/memory.current": 10}
SLURM = UNLIMITED | {
    "job/memory.max": 900,
    "job/memory.current": 800,
    "job/memory.stat": "anon 700\nfile 100\nactive_file 20\ninactive_file 30",
}
OLD_CONTAINER = {
    "memory/memory.limit_in_bytes": 500,
    "memory/memory.usage_in_bytes": 300,
    "memory/memory.stat": "inactive_file 1\ntotal_inactive_file 7",
}
THROTTLED = {"memory.high": 5, "memory.current": 9}


@pytest.mark.parametrize(
    ("cgroups", "left", "limit"),
    [(UNLIMITED, 2048, 8192), (SLURM, 150, 900), (OLD_CONTAINER, 207, 500), (THROTTLED, 0, 5)],
)
def test_the_tightest_limit_counts(cgroups, left, limit, tmp_path):
    files = {f"sys/fs/cgroup/{name}": text for name, text in cgroups.items()}
    files["proc/meminfo"] = "MemTotal: 8 kB\nMemAvailable:   2 kB\nSwapTotal: 9 kB\nSwapFree: 9 kB"
    files["proc/self/cgroup"] = "4:memory:/docker/a\n1:cpu:/\n0::/job/task"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert _proc.unused_memory(tmp_path) == left
    assert _proc.memory_with_swap(tmp_path) == (left + 9216, limit + 9216)


def test_a_host_that_does_not_tell_has_no_limit(tmp_path):
    assert _proc.memory_with_swap(tmp_path) == (math.inf, math.inf)


def test_a_process_from_its_start_to_its_end(tmp_path, request):
    # A shell lets its background jobs ignore SIGINT.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, before))
    with (
        open(path := tmp_path / "output", "w") as output,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=output) as child,
    ):
        pid = child.pid
        assert str(path) in _proc.open_files(pid, for_writing=True)
        assert _proc.handles(os.getpid(), signal.SIGINT) and not _proc.handles(pid, signal.SIGINT)
        assert _proc.is_in_session(pid, os.getsid(0)) and _proc.is_alive(os.getpid())
        child.kill()
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        assert (_proc.state(pid), _proc.exists(pid), _proc.is_alive(pid)) == ("Z", True, False)
    assert (_proc.state(pid), _proc.exists(pid), list(_proc.open_files(pid))) == ("", False, [])
    assert _proc.processor_seconds(pid) == _proc.bytes_moved(pid) == 0
