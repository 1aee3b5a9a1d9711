"""Runs the scripts and the commands of docs/tutorial.md through a kill."""

import os
import pathlib
import re
import shlex
import sys

import pytest
import tiers
from cluster import REPOSITORY

from bench.bed import forked

DOCS = pathlib.Path(REPOSITORY) / "docs"

# Replaces the script's pause and plays the reader. While rank 0 is absent, the remaining steps
# would take minutes, so the job cannot finish before rank 0 has returned.
READER = """
import os, pathlib, signal, time

next_epoch = pathlib.Path("next-epoch")
while os.environ["PAPILIO_REJOIN"] == "1" and not next_epoch.exists():
    time.sleep(0.02)  # poll: until the others have finished an epoch without rank 0

def reader():
    absent = pathlib.Path("absent")
    if dist.get_rank() != 0:
        if job.epoch == 2:
            next_epoch.touch()
        time.sleep(0.5 * absent.exists())  # poll: for the return of rank 0
    elif os.environ["PAPILIO_REJOIN"] == "0" and job.step == 199:
        absent.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    elif job.joined:
        absent.unlink(missing_ok=True)
"""
# An epoch then has 25 steps instead of 100.
SHORTER = {"randn(4800,": "randn(1200,", "lr=1e-3": "lr=4e-3", "step == 199": "step == 49"}


def blocks(language: str) -> list[str]:
    return re.findall(
        rf"^```{language}\n(.*?)^```", (DOCS / "tutorial.md").read_text(), re.M | re.S
    )


def without_numbers(text: str) -> str:
    return re.sub(r"\b[0-9a-f]{8}\b|\d+", "N", text)


def test_the_script_contains_the_changes_shown() -> None:
    plain, script = blocks("python")
    changes = "".join(blocks("diff")).splitlines()
    assert changes
    for line in changes:
        assert (line[1:] in script.splitlines()) == line.startswith("+"), line
        assert (line[1:] in plain.splitlines()) == line.startswith("-"), line


# Replaces the pause of the unmodified script.
KILL = """
import itertools, os, signal, time

def reader(steps=itertools.count()):
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and epoch == 1:
        if dist.get_rank() == 2 and next(steps) == 8:
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(0.05)  # input: the duration of a step
"""


def run_part(part: int, script: str, name: str, folder: pathlib.Path) -> str:
    """Runs the command of the first or the second part, and checks the output that is shown."""
    (folder / name).write_text(script)
    done = forked.run(
        [sys.executable, "-m", *shlex.split(blocks("sh")[part])],
        cwd=folder,
        env=os.environ | {"PAPILIO_PATIENCE": "300"},  # load must not evict a healthy rank
        capture_output=True,
        text=True,
        timeout=300,
    )
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    for line in "".join(blocks("text")[2:] if part else blocks("text")[:2]).splitlines():
        # Shared memory or the socket may reveal the death first, so the cause varies. The losses
        # of goodput are sorted by their size, which depends on the load.
        expected = re.split(r"(?<=\(dead)|(?<=the rest went to)", line)[0]
        assert without_numbers(expected) in without_numbers(output), output
    return output


@pytest.mark.timeout(330)
def test_the_unmodified_script_trains_each_epoch_once(tmp_path) -> None:
    script = re.sub(r"time\.sleep\(.*", "reader()", blocks("python")[0])
    output = run_part(0, KILL + script.replace("randn(4800,", "randn(1200,"), "plain.py", tmp_path)
    assert re.findall(r"epoch (\d): loss", output) == list("01234567"), output


@pytest.mark.timeout(330)
@pytest.mark.parametrize("shortened", tiers.cases([True, False], ci=[True]))
def test_a_killed_rank_rejoins_and_the_replicas_end_equal(shortened, tmp_path) -> None:
    script, pauses = re.subn(r"time\.sleep\(.*", "reader()", blocks("python")[1])
    assert pauses == 1
    script = READER + script
    for old, new in SHORTER.items() if shortened else ():
        assert script.count(old) == 1, old
        script = script.replace(old, new)
    output = run_part(1, script, "train.py", tmp_path)
    assert re.search(r"rank 0 \(pid \d+\): killed by SIGKILL", output), output
    assert "[rank 1] epoch 1:" in output and "[rank 0] epoch 7:" in output, output
    weights = dict(re.findall(r"\[rank (\d)\] weights (\w+)", output))
    assert len(weights) == 3 and len(set(weights.values())) == 1, output
    losses = dict(re.findall(r"epoch (\d): step \d+, loss (\S+)", output))
    assert float(losses["7"]) < float(losses["0"]) / 2, output
