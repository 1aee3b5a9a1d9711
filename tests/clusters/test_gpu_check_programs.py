"""The programs of `make gpu-check` pass on the simulated device."""

import json
import pathlib
import subprocess
import sys

import pytest

TOOL = pathlib.Path(__file__).resolve().parents[2] / "tools" / "gpu_check.py"


@pytest.mark.timeout(600)
def test_every_path_passes(tmp_path):
    output = tmp_path / "check.json"
    subprocess.run([sys.executable, TOOL, "--fake", "--output", output], check=True)
    assert list(json.loads(output.read_text())["paths"].values()) == ["passed"] * 4
