"""The tightest limit of the host and of the process's cgroups counts."""

import math

import pytest

from papilio._state import memory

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
    assert memory.unused(tmp_path) == left
    assert memory.with_swap(tmp_path) == (left + 9216, limit + 9216)


def test_a_host_that_does_not_tell_has_no_limit(tmp_path):
    assert memory.with_swap(tmp_path) == (math.inf, math.inf)
