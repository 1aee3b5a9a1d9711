"""The tightest limit of the host and of the process's cgroups counts."""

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
    ("cgroups", "expected"), [(UNLIMITED, 2048), (SLURM, 150), (OLD_CONTAINER, 207), (THROTTLED, 0)]
)
def test_the_tightest_limit_counts(cgroups, expected, tmp_path):
    files = {f"sys/fs/cgroup/{name}": text for name, text in cgroups.items()}
    files["proc/meminfo"] = "MemAvailable:   2 kB\nSwapFree:   99 kB"
    files["proc/self/cgroup"] = "4:memory:/docker/a\n1:cpu:/\n0::/job/task"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert memory.unused(tmp_path) == expected
