"""`papilio run` restarts a rank with the Python files with which the job began."""

import runpy
import subprocess
import sys
from unittest import mock

import pytest

from papilio import run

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


def launch(folder, launcher, flags=()):
    (folder / "losses").mkdir()
    (folder / "losses/target.py").write_text("VALUE = 1\n")
    (folder / "train.py").write_text(SCRIPT)
    command = [sys.executable, *launcher, "-n1", "--restarts=1", *flags, "train.py"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100)


def require_first_code(done):
    assert done.stdout.splitlines() == ["[rank 0] script 1, target 1"] * 2, done.stderr


@pytest.mark.parametrize("flags", [[], pytest.param(["--spares=1"], marks=pytest.mark.nightly)])
def test_edits_do_not_reach_a_restarted_rank(tmp_path, flags):
    done = launch(tmp_path, ["-m", "papilio.run"], flags)
    require_first_code(done)
    assert "train.py, losses/target.py changed since the job began" in done.stderr
    assert (tmp_path / "losses/target.py").read_text() == "VALUE = 22\n"


RENAMES = """
import os, pathlib, sys
pathlib.Path("settings.py").write_text("RATE = 0.001")
import plain.deep, settings
from losses import target
print(target.VALUE, plain.deep.VALUE, settings.RATE)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os.rename("losses", "criteria")
    os.rename("plain/deep.py", "plain/shallow.py")
    sys.exit(3)
"""


def test_a_restarted_rank_finds_renamed_modules_and_this_runs_generated_ones(
    tmp_path, monkeypatch, capsys
):
    files = {"losses/target.py": "VALUE = 1", "plain/__init__.py": "", "plain/deep.py": "VALUE = 2"}
    for name, text in (files | {"settings.py": "RATE = 0.5", "train.py": RENAMES}).items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    for name in ("PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX"):
        monkeypatch.delenv(name, raising=False)
    status = run.main(["-n1", "--restarts=1", "train.py"])
    out, err = capsys.readouterr()
    assert status == 0 and out.splitlines() == ["[rank 0] 1 2 0.001"] * 2, err


@pytest.mark.nightly
def test_the_program_fails_without_the_invariant(tmp_path):
    """The mutants of the ranks' invariants are in test_generated_hazards.py."""
    done = launch(tmp_path, [__file__])
    with pytest.raises(AssertionError):
        require_first_code(done)
    assert done.stdout.splitlines()[1] == "[rank 0] script 22, target 22"


if __name__ == "__main__":  # the mutant's launcher
    with mock.patch("papilio._launch.first_code.FirstCode.variables", lambda _: {}):
        runpy.run_module("papilio.run", run_name="__main__")
