import paths
import pytest


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Marks the tests of quick.txt. A name without parameters stands for all of its cases."""
    lines = (paths.TESTS / "quick.txt").read_text().splitlines()
    listed = {f"tests/{line}" for line in lines if line and not line.startswith("#")}
    found = set()
    for item in items:
        names = {item.nodeid, item.nodeid.partition("[")[0], item.nodeid.partition("::")[0]}
        if names & listed:
            item.add_marker("quick")
        found |= names
    if config.option.markexpr == "quick" and not any("::" in one for one in config.args):
        for name in listed - found:
            file = name.partition("::")[0]
            if file in found or not (paths.ROOT / file).exists():
                raise pytest.UsageError(f"tests/quick.txt lists {name}, which does not exist")


@pytest.fixture(autouse=True)
def _no_foreign_settings(monkeypatch):
    """Tests say themselves which PAPILIO_* variables count."""
    import os

    for name in list(os.environ):
        if name.startswith("PAPILIO_"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")  # launchers of one rank share this machine


@pytest.fixture(params=["shm", "ucx"])
def lane(request, monkeypatch):
    """Ranks of this test reach each other over this lane only."""
    monkeypatch.setenv("PAPILIO_TRANSPORT", request.param)
    return request.param


@pytest.fixture
def scripts():
    """Ranks find scripts.py imported."""
    from cluster import Zygote

    Zygote.get().load("scripts")
