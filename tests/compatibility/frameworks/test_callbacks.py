"""The callbacks through faults of rank 0, compared with the framework alone."""

import signal

import pytest
from cluster import Cluster, Zygote, wait_until
from scripts import results_of

pytestmark = pytest.mark.timeout(400)

ENVIRONMENT = {"GROUP_RANK": "0", "LOCAL_WORLD_SIZE": "3", "HF_HUB_OFFLINE": "1"}


def run(framework, folder, fault=None, **options):
    Zygote.get().load("framework_programs")
    source = f"""
import contextlib, sys, framework_programs
with contextlib.redirect_stdout(sys.stderr):
    result = framework_programs.with_{framework}({str(folder)!r}, {fault!r}, **{options})
"""
    with Cluster(3, patience=2.0, environment=ENVIRONMENT) as ranks:
        for rank in ranks:
            rank.send("collective", source=source)
        if fault == "freeze":
            wait_until(lambda: list(folder.glob("*[-=]24*")), 100, "the next epoch")
            ranks[0].signal(signal.SIGCONT)
        elif fault:
            assert ranks[0].wait(100) == -signal.SIGKILL
        if fault == "restart":
            ranks.restart(0)
            ranks[0].send("collective", source=source)
        return results_of([rank.receive(100) for rank in ranks.ranks[fault == "death" :]])


@pytest.fixture(scope="module", params=["lightning", "transformers"])
def plain(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    return request.param, folder, run(request.param, folder, callback=None)


@pytest.mark.parametrize("callback", ["new", "released"])
def test_without_a_fault_nothing_changes(plain, callback, tmp_path):
    framework, folder, expected = plain
    assert run(framework, tmp_path, callback=callback) == expected
    resumed = run(framework, folder, callback=None, resume=36)
    assert run(framework, tmp_path, callback=callback, resume=36) == resumed


@pytest.mark.parametrize("fault", ["restart", "freeze", "death"])
def test_the_training_ends_as_planned(plain, fault, tmp_path):
    framework, _, expected = plain
    results = run(framework, tmp_path, fault)
    for result in results:
        assert (result["step"], result["lr"]) == (60, expected[0]["lr"])
        assert result["weights"] == results[0]["weights"]
    assert {row for result in results for row in result["predicted"]} == set(range(50))
    if fault == "death":  # another rank has written this checkpoint
        assert run(framework, tmp_path, resume=48)[0]["step"] == 60
    else:
        after = [entry for entry in results[0]["seen"] if entry[0] > 15]
        assert after and after == expected[0]["seen"][-len(after) :]
