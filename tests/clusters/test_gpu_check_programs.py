"""`make gpu-check` runs its checks for NCCL, and measures, on the stand-in for CUDA."""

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
    assert all(min(one["milliseconds"]) > 0 for one in report["times"].values())
