"""These tests need hardware, on which `make gpu-check` runs them. Elsewhere, pytest says so."""

import pathlib

import pytest
from gpu_ranks import DEVICE

_not_run = []


def pytest_collection_modifyitems(config, items):
    if DEVICE != "cuda":
        here = [item for item in items if item.path.is_relative_to(pathlib.Path(__file__).parent)]
        _not_run.extend(here)
        config.hook.pytest_deselected(items=here)
        items[:] = [item for item in items if item not in here]


def pytest_terminal_summary(terminalreporter):
    if _not_run:
        terminalreporter.write_line(f"no GPU: {len(_not_run)} GPU tests not run (make gpu-check)")


def pytest_sessionfinish(session, exitstatus):
    if _not_run and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK
