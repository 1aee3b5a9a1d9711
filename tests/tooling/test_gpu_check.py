"""tools/gpu_check.py where no GPU is to be seen: one line, exit status 3, nothing built."""

import os
import pathlib
import runpy
import sys

import torch

from bench.bed import forked

ROOT = pathlib.Path(__file__).resolve().parents[2]
BLIND = os.environ | {"CUDA_VISIBLE_DEVICES": ""}


def test_without_a_gpu_it_says_so(tmp_path):
    output = tmp_path / "check.json"
    done = forked.run(
        [sys.executable, ROOT / "tools" / "gpu_check.py", "--output", output],
        capture_output=True,
        text=True,
        env=BLIND,
    )
    assert done.returncode == 3, done
    (line,) = done.stdout.splitlines()
    assert line.startswith("gpu-check: no GPU was found (") and done.stderr == ""
    assert not output.exists()


def test_one_gpu_is_not_enough_for_nccl(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    run_check = runpy.run_path(str(ROOT / "tools" / "gpu_check.py"))["run_check"]
    assert run_check("NCCL on one host", 1) == "NOT RUN (it needs 2 GPUs)"


def test_it_runs_every_program_of_the_stand_in_but_the_counts():
    checks = runpy.run_path(str(ROOT / "tools" / "gpu_check.py"))["CHECKS"].values()
    listed = {ROOT / check.tests.partition("::")[0] for check in checks}
    assert all(path.exists() for path in listed)
    left = set((ROOT / "tests/integration/gpu").glob("test_*.py")) - listed
    assert {path.name for path in left} == {
        "test_gpu_costs.py",
        "test_gpu_pipeline.py",
        "test_real_gpus.py",
        "test_slice_faults.py",
        "test_nccl_recovery.py",
    }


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
