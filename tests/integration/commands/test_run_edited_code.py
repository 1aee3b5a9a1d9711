"""`papilio run` restarts a rank with the Python files with which the job began."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.timeout(120)

SCRIPT = """
import os, pathlib, sys
from losses import target
print("script 1, target", target.VALUE)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    for path in map(pathlib.Path, (__file__, target.__file__)):
        path.write_text(path.read_text().replace("1", "22"))
    sys.exit(3)
"""


@pytest.mark.parametrize("flags", [[], pytest.param(["--spares=1"], marks=pytest.mark.nightly)])
def test_edits_do_not_reach_a_restarted_rank(tmp_path, flags):
    (tmp_path / "losses").mkdir()
    (tmp_path / "losses/target.py").write_text("VALUE = 1\n")
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "papilio.run", "-n1", "--restarts=1", *flags, "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert done.stdout.splitlines() == ["[rank 0] script 1, target 1"] * 2, done.stderr
    assert "train.py, losses/target.py changed since the job began" in done.stderr
    assert (tmp_path / "losses/target.py").read_text() == "VALUE = 22\n"
