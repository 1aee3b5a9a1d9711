"""A pytest plugin that records what each test costs: `pytest --costs=FILE`.

A line has the processor seconds of all processes, the wall-clock seconds, the outcome, the tier and
the name. Unlike the wall-clock time, the first figure hardly depends on what else is running.
"""

import contextlib
import os
import pathlib
import time

import paths  # noqa: F401 - it makes `bench` importable
import pytest

from bench.bed.processes import all_children


def processor_seconds(pid):
    """Includes the descendants, whether they are running or have been reaped."""
    ticks = 0
    with contextlib.suppress(OSError):  # The process has just been reaped.
        fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        ticks = sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK") + sum(map(processor_seconds, all_children(pid)))


class Costs:
    def __init__(self, path):
        self._path = path
        self._outcome = "passed"

    def pytest_runtest_logreport(self, report):
        if not report.passed:
            self._outcome = report.outcome

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self._outcome = "passed"
        processor_before = processor_seconds(os.getpid())
        begin = time.monotonic()
        result = yield
        wall = time.monotonic() - begin
        processor = processor_seconds(os.getpid()) - processor_before
        tier = next((name for name in ("quick", "nightly") if item.get_closest_marker(name)), "ci")
        with open(self._path, "a") as file:
            file.write(f"{processor:.1f}\t{wall:.1f}\t{self._outcome}\t{tier}\t{item.nodeid}\n")
        return result
