"""`make gpu-check` and the tests that need hardware, where no GPU is to be seen."""

import os
import pathlib
import subprocess
import sys

import pytest

from bench.bed import forked

ROOT = pathlib.Path(__file__).resolve().parents[2]
BLIND = os.environ | {"CUDA_VISIBLE_DEVICES": ""}


def check(tmp_path, *flags):
    command = [sys.executable, ROOT / "tools/gpu_check.py", "--output", tmp_path / "report", *flags]
    return subprocess.run(command, capture_output=True, text=True, env=BLIND)


@pytest.mark.nightly
def test_without_a_gpu_it_says_so_and_runs_no_test(tmp_path):
    done = check(tmp_path)
    assert done.returncode == 3 and "can use no GPU" in done.stdout and "passed" not in done.stdout


@pytest.mark.nightly
@pytest.mark.parametrize(("word", "status"), [("host_staging", 0), ("nothing_has_this_name", 1)])
def test_a_word_selects_tests(tmp_path, word, status):
    done = check(tmp_path, "--stand-in", f"--only={word}")
    assert done.returncode == status and ("1 passed" in done.stdout) == (status == 0), done.stdout


def test_gpu_tests_are_said_not_to_run():
    done = forked.run(
        [sys.executable, "-m", "pytest", "-q", ROOT / "tests" / "gpu"],
        capture_output=True,
        text=True,
        env=BLIND,
        cwd=ROOT,
    )
    assert done.returncode == 0, done.stdout
    told = [line for line in done.stdout.splitlines() if line.startswith("no GPU: ")]
    assert len(told) == 1 and "GPU tests not run" in told[0], done.stdout
