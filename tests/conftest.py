import importlib.metadata
import os
import pathlib

import pytest
import timing
from costs import Costs

NEWEST_TORCH = (2, 16)


def _torch_minor():
    return tuple(map(int, importlib.metadata.version("torch").split(".")[:2]))


def pytest_addoption(parser):
    parser.addoption("--costs", metavar="FILE", help="append the cost of each test to FILE")


def pytest_configure(config):
    if config.option.costs:
        config.pluginmanager.register(Costs(config.option.costs))


@pytest.hookimpl(tryfirst=True)
@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(config, items):
    costly = set(pathlib.Path(__file__).with_name("costly.txt").read_text().splitlines())
    for item in items:
        if item.nodeid in costly:
            item.add_marker(pytest.mark.nightly)
    if _torch_minor() < NEWEST_TORCH:
        too_new = [item for item in items if item.get_closest_marker("newest_torch")]
        config.hook.pytest_deselected(items=too_new)
        items[:] = [item for item in items if item not in too_new]
    for item in items:
        if item.get_closest_marker("quick") and item.get_closest_marker("nightly"):
            raise pytest.UsageError(f"{item.nodeid} is marked both quick and nightly")


def pytest_runtest_setup(item):
    timing.test_is_marked = item.get_closest_marker("timing") is not None


@pytest.fixture(autouse=True)
def _no_foreign_settings(monkeypatch, tmp_path_factory):
    """Tests say themselves which PAPILIO_* variables count."""
    for name in list(os.environ):
        if name.startswith("PAPILIO_"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path_factory.getbasetemp() / "state"))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")  # launchers of one rank share this machine


@pytest.fixture(params=["shm", "ucx"])
def transport(request, monkeypatch):
    """Ranks of this test reach each other over this transport only."""
    monkeypatch.setenv("PAPILIO_TRANSPORT", request.param)
    return request.param


@pytest.fixture
def scripts():
    """Ranks find scripts.py imported."""
    from cluster import Zygote

    Zygote.get().load("scripts")
