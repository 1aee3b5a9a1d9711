"""`make gpu-check ARGS="--hosts A,B"`: what it measures, and how it judges the results."""

import json
import os
import pathlib
import subprocess
import sys

import pytest
from gpu_ranks import HOST_COUNTS, emulated

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "bench"))

import gpu_times  # noqa: E402
from gpu_times import Variant  # noqa: E402


def check_hosts(tmp_path, *flags):
    output = tmp_path / "check.json"
    done = subprocess.run(
        [sys.executable, ROOT / "tools/gpu_check.py", "--stand-in", "--output", output, *flags],
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"PAPILIO_PATIENCE": "30", "PAPILIO_RDMA": "off"},
    )
    print(done.stdout)
    return done, json.loads(output.read_text())


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.parametrize("count", HOST_COUNTS[1:])
def test_emulated_hosts_are_measured_beside_nccl(tmp_path, count):
    with emulated(count) as net:
        done, report = check_hosts(
            tmp_path,
            f"--hosts={','.join(net.names)}",
            "--launcher=ip netns exec {host} unshare --pid --kill-child --mount-proc",
            "--master-addr=10.213.0.1",
            "--megabytes=4",
        )
    assert done.returncode == 0 and "times between hosts: passed" in done.stdout
    assert [host["ranks"] for host in report["hosts"].values()] == [2, 2]
    assert list(report["times"]) == ["nccl", "papilio", "papilio, tcp"]
    assert "cannot use an RDMA card: PAPILIO_RDMA is off" in done.stdout
    for name, times in report["times"].items():
        assert all(row["correct"] and row["milliseconds"] > 0 for row in times["measurements"])
        largest, step, _, overlapped, full = times["measurements"][-5:]
        for row in (largest, step, overlapped, full):
            assert row["routes"] == ([] if name == "nccl" else ["tcp"])
        assert full["cache_releases"] == 0 and 0 <= overlapped["overlap"] <= 1


@pytest.mark.nightly
def test_an_unreachable_host_fails_the_check(tmp_path):
    done, report = check_hosts(tmp_path, "--hosts=near,far", "--launcher=sh -c 'exit 255'")
    assert done.returncode == 1 and report["times"] == {}
    assert "times between hosts: FAILED (while starting: " in done.stdout
    assert ": the launcher ended with status 255" in done.stdout


@pytest.mark.parametrize(
    ("obstacle", "routes"), [("", ["tcp", "rdma", "direct"]), ("no port is active", ["tcp"])]
)
def test_rdma_is_measured_only_if_every_host_has_a_card(obstacle, routes):
    facts = {"gpus": ["H100"], "has_nccl": True, "rdma_obstacle": ""}
    hosts = {"a": facts, "b": facts | {"rdma_obstacle": obstacle}}
    variants, notes = gpu_times.plan(hosts, {"a": 1, "b": 1})
    forced = [f"papilio, {route}" for route in routes]
    assert [variant.name for variant in variants] == ["nccl", "papilio", *forced]
    assert ["b cannot use an RDMA card" in note for note in notes] == [True] * bool(obstacle)


def report_of(variant, route, correct=True, releases=0):
    """Two ranks time an all-reduce of 1 MiB and the steps. Only the second rank can be wrong."""
    results = []
    for seconds, right in (([0.001, 0.004, 0.001], True), ([0.002, 0.001, 0.001], correct)):
        row = {"seconds": seconds, "routes": [route], "correct": right, "cache_releases": releases}
        compute, both = row | {"seconds": [0.01] * 3}, row | {"seconds": [0.0105] * 3}
        results.append({"path": "-", "times": [row, row, compute, both, row]})
    report = gpu_times.Report()
    report.add(variant, gpu_times.combine(variant, results, [1 << 20]))
    return report


def test_the_table_has_the_median_of_the_slowest_rank():
    report = report_of(Variant("papilio"), "direct")
    row = ["all-reduce of 1 MiB", "papilio", "GPU-direct", "2.000", "1.00", "0.52", "correct"]
    assert report.table()[1] == row and not report.problems


def test_the_overlap_and_a_released_cache_are_reported():
    report = report_of(Variant("papilio", uses_gpu_path=True), "tcp", releases=3)
    (note,), (problem,) = report.notes, report.problems
    assert "overlap by 75%" in note and "cache 3 times" in note and "nearly full" in problem


def test_a_wrong_result_on_one_rank_is_a_problem():
    report = report_of(Variant("papilio"), "tcp", correct=False)
    assert report.problems[0] == "papilio: the all-reduce of 1 MiB was wrong"
    assert report.table()[1][-1] == "WRONG"


def test_staging_in_place_of_the_gpu_path_is_a_problem():
    (problem,) = report_of(Variant("papilio", uses_gpu_path=True), "staged").problems
    assert "all calls were staged" in problem


def test_a_forced_route_that_did_not_run_has_no_row():
    report = report_of(Variant("papilio, direct", route="direct", uses_gpu_path=True), "tcp")
    assert not report.times and not report.problems
    assert report.notes == ["GPU-direct does not work between these hosts; the log says why"]
