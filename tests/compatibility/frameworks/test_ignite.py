"""Ignite applies DDP only for the names of backends that it knows, and is silent otherwise."""

import json
import pathlib
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

SCRIPT = pathlib.Path(__file__).with_name("ignite_script.py")


@pytest.mark.parametrize(("flags", "backend"), [(["--backend=papilio"], "gloo"), ([], "papilio")])
def test_the_ranks_average_their_gradients(flags, backend, tmp_path):
    command = [sys.executable, "-m", "papilio.run", "-n2", *flags, SCRIPT, backend]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr
    for rank in range(2):
        result = json.loads((tmp_path / f"{rank}.json").read_text())
        assert result == {"weights": [2.0, 2.0], "backends": "cpu:papilio,cuda:papilio"}
