"""`make gpu-check` checks NCCL and the kernels, and measures, on the stand-in for CUDA."""

import json
import pathlib
import subprocess
import sys

import pytest

TOOL = pathlib.Path(__file__).resolve().parents[2] / "tools" / "gpu_check.py"


@pytest.mark.timeout(600)
def test_the_checks_pass_and_papilio_is_timed_on_nccl(tmp_path):
    output = tmp_path / "check.json"
    flags = ["--stand-in", "--only=NCCL", "--megabytes=4", "--output", output]
    subprocess.run([sys.executable, TOOL, *flags], check=True)
    report = json.loads(output.read_text())
    assert list(report["paths"].values()) == ["passed"] * 3
    assert report["times"]["papilio"]["path"] == "host_backend"
    assert list(report["times"]) == ["nccl", "gloo", "papilio", "papilio, staged"]
    for times in report["times"].values():
        assert all(row["correct"] and row["milliseconds"] > 0 for row in times["measurements"])


@pytest.mark.timeout(600)
def test_the_kernels_are_checked_and_measured(tmp_path):
    output = tmp_path / "check.json"
    flags = ["--stand-in", "--only=kernels", "--output", output]
    subprocess.run([sys.executable, TOOL, *flags], check=True)
    report = json.loads(output.read_text())
    assert report["tests_passed"] and report["paths"] == {"the kernels on one GPU": "passed"}
    (device,) = report["kernels"]["devices"]
    measured = {(row["kernel"], row["memory"]) for row in device["kernels"] if row["of_copy"] > 0}
    assert {("average of 8 float32", "pinned"), ("checksum of bfloat16", "device")} <= measured
