"""Unmodified scripts that save every 1,000 steps repeat none after a fault. CI runs this file."""

import json
import pathlib
import signal
import subprocess
import sys

import pytest
import tiers
from paths import TESTS
from patience import LONG_PATIENCE

from bench.bed import forked
from bench.bed.processes import server_with

pytestmark = pytest.mark.timeout(400)

SCRIPT = str(TESTS / "support/unmodified_frameworks.py")
PATTERNS = {"transformers": "out/checkpoint-*", "lightning": "out/*.ckpt"}
SAMPLES, EPOCHS, RANKS, BATCH = 120, 2, 3, 2
STEPS = EPOCHS * SAMPLES // (RANKS * BATCH)


@pytest.fixture(autouse=True)
def _in_own_folder(_no_foreign_settings, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PAPILIO_PATIENCE", str(LONG_PATIENCE))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    server_with("lightning", "transformers.trainer")


def launch(script, fault="", status=0):
    """Returns the launcher's output. Any status is accepted if ``status`` is None."""
    flags = ["--restarts=1", "--backend=papilio", "--grace=300", "--resume=--resume {checkpoint}"]
    flags += [f"-n{RANKS}", "--checkpoints", PATTERNS[script.split()[0]]]
    command = [sys.executable, "-m", "papilio.run", *flags, SCRIPT, *f"{script} {fault}".split()]
    log = ""
    with forked.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as job:
        for line in job.stdout:
            log += "" if "leaked" in line or "nanobind" in line else line  # Triton's
            if line.startswith("papilio.run: received SIGTERM"):
                pathlib.Path("noticed").touch()
    assert status in (job.returncode, None), log
    assert pathlib.Path("fault").exists()
    return log


def steps():
    return list(map(int, pathlib.Path("steps").read_text().split()))


def check_result(script, log, steps_without_a_rank):
    """Each step adds 1 to the sum of the weights, and an epoch with all ranks 1/6 to each."""
    assert steps() == list(range(1, STEPS + 1)), log
    weights = json.loads(pathlib.Path("weights.json").read_text())
    assert sum(weights) == pytest.approx(STEPS)
    if script.startswith("transformers") or "epochs" in script or "best" in script:
        unusual = [w for w in weights if w != pytest.approx(EPOCHS / (RANKS * BATCH))]
        assert len(unusual) == steps_without_a_rank * RANKS * BATCH, log


SCRIPTS = [
    "transformers",
    "transformers --accumulate=2",
    "transformers --evaluate-every=25",
    "lightning",
    "lightning --saver=epochs",
    "lightning --saver=epochs --accumulate=2",
    "lightning --saver=best",
    "lightning --saver=link",
]


@pytest.mark.parametrize("script", tiers.cases(SCRIPTS, ci=["transformers"]))
def test_a_lost_rank_is_absent_for_one_step(script):
    log = launch(script, "--signal=SIGKILL --rank=2 --step=25")
    assert "saves a checkpoint after step 25, because rank 2 is lost" in log, log
    # The launcher passes over a checkpoint that was complete before it has noticed the loss.
    saved = int(log.rpartition("saves a checkpoint after step ")[2].partition(",")[0])
    check_result(script, log, steps_without_a_rank=saved - 24)


@pytest.mark.parametrize("script", tiers.cases(SCRIPTS, ci=["lightning --saver=epochs"]))
def test_a_preemption_costs_no_step(script):
    log = launch(script, "--signal=SIGTERM --rank=0 --step=25 --to-launcher", 128 + signal.SIGTERM)
    assert 25 <= steps()[-1] < STEPS, log
    check_result(script, log + launch(script), steps_without_a_rank=0)


@pytest.mark.nightly
@pytest.mark.parametrize("script", ["transformers", "lightning --saver=epochs"])
def test_all_ranks_save_when_only_rank_0_gets_sigterm(script):
    log = launch(script, "--signal=SIGTERM --rank=0 --step=25")
    assert "after step 25, because rank 0 has received SIGTERM" in log, log
    check_result(script, log, steps_without_a_rank=0)


@pytest.mark.nightly
def test_the_survivors_save_nothing_without_rank_0():
    log = launch("transformers", "--signal=SIGKILL --rank=0 --step=25", status=None)
    assert "rank 0 is lost" in log and not list(pathlib.Path().rglob("checkpoint-2?")), log
