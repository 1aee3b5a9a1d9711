"""Runs the script and the command of docs/tutorial.md through a kill and a rejoin."""

import os
import pathlib
import re
import subprocess
import sys

import pytest
from cluster import REPOSITORY

import papilio

DOCS = pathlib.Path(REPOSITORY) / "docs"

# Replaces the script's pause and plays the reader. While rank 0 is absent, the remaining steps
# would outlast the test's timeout, so the job cannot finish before rank 0 has returned.
READER = """
import os, pathlib, signal, threading

def reader():
    absent = pathlib.Path("absent")
    if dist.get_rank() != 0:
        threading.Event().wait(0.5 * absent.exists())
    elif os.environ["PAPILIO_REJOIN"] == "0" and job.step == 199:
        absent.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    elif job.joined:
        absent.unlink(missing_ok=True)
"""


def blocks(language: str) -> list[str]:
    return re.findall(
        rf"^```{language}\n(.*?)^```", (DOCS / "tutorial.md").read_text(), re.M | re.S
    )


def without_numbers(text: str) -> str:
    return re.sub(r"\b[0-9a-f]{8}\b|\d+", "N", text)


def test_the_script_contains_the_changes_shown() -> None:
    (script,) = blocks("python")
    changes = "".join(blocks("diff")).splitlines()
    assert changes
    for line in changes:
        assert (line[1:] in script.splitlines()) == line.startswith("+"), line


@pytest.mark.timeout(330)
def test_a_killed_rank_rejoins_and_the_replicas_end_equal(tmp_path: pathlib.Path) -> None:
    (script,), (command,) = blocks("python"), blocks("sh")
    script, pauses = re.subn(r"time\.sleep\(.*", "reader()", script)
    assert pauses == 1
    (tmp_path / "train.py").write_text(READER + script)
    done = subprocess.run(
        [sys.executable, "-m", *command.split()],
        cwd=tmp_path,
        env=os.environ | {"PAPILIO_PATIENCE": "300"},  # load must not evict a healthy rank
        capture_output=True,
        text=True,
        timeout=300,
    )
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert re.search(r"rank 0 \(pid \d+\): killed by SIGKILL", output), output
    assert "[rank 1] epoch 1:" in output and "[rank 0] epoch 7:" in output, output
    weights = dict(re.findall(r"\[rank (\d)\] weights (\w+)", output))
    assert len(weights) == 3 and len(set(weights.values())) == 1, output
    losses = dict(re.findall(r"epoch (\d): step \d+, loss (\S+)", output))
    assert float(losses["7"]) < float(losses["0"]) / 2, output
    for line in "".join(blocks("text")).splitlines():
        # Shared memory or the socket may reveal the death first, so the cause varies.
        expected = line.partition("(dead")[0]
        assert without_numbers(expected) in without_numbers(output), output


def test_the_api_page_lists_every_public_name() -> None:
    listed = re.findall(r"^::: papilio\.(\w+)$", (DOCS / "api.md").read_text(), re.M)
    assert sorted(listed) == sorted(papilio.__all__)
