"""examples/train_torchtitan.py matches the plain Trainer on the batches that have counted."""

import json
import os
import pathlib
import random
import re
import subprocess
import sys
import types

import pytest
import tokenizers
import torch
from patience import LONG_PATIENCE

from bench.bed import forked
from bench.bed.processes import server_with

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1300)]

HERE = pathlib.Path(__file__).parent
ROOT = HERE.parents[3]
RECIPES = "tests.compatibility.frameworks.titan.recipes"
STEPS = 10  # of the debug model
FAULTY_STEP = 2


def write_assets(folder):
    """The documents are long enough for the batches to have different amounts of padding."""
    words = [f"w{number}" for number in range(200)]
    vocabulary = {word: number for number, word in enumerate(["<s>", "</s>", *words])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, unk_token="w0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text('{"bos_token": "<s>", "eos_token": "</s>"}')
    draw = random.Random(0)
    texts = (" ".join(draw.choices(words, k=draw.randint(16, 30))) for _ in range(400))
    (folder / "text.jsonl").write_text("".join(json.dumps({"text": t}) + "\n" for t in texts))


def run(folder, *command):
    server_with(RECIPES)
    environment = os.environ | {
        "LOCAL_RANK": "0",
        "PAPILIO_PATIENCE": str(LONG_PATIENCE),
        "PYTHONPATH": f"{ROOT}:{ROOT}/tests/support",
    }
    log = folder / "output"
    with open(log, "a") as output:
        options = {"cwd": folder, "env": environment, "stdout": output, "stderr": subprocess.STDOUT}
        done = forked.run([sys.executable, *map(str, command)], timeout=600, **options)
    lines = [line for line in log.read_text().splitlines() if "leaked" not in line]  # Triton's
    assert done.returncode == 0, "\n".join(lines[-200:])


def train(folder, recipe, size, victims, faulty_step, *flags):
    """Returns the ranks' records of their steps."""
    write_assets(folder)
    launcher = ["-m", "papilio.run", "-n", size, "--restarts", 1]
    script = [HERE / "observed.py", ",".join(map(str, victims)), faulty_step]
    run(folder, *launcher, *script, "--module", RECIPES, "--config", recipe, *flags)
    lines = (folder / "steps.jsonl").read_text().splitlines()
    return [types.SimpleNamespace(**json.loads(line)) for line in lines]


def readers_by_step(records):
    return [
        sorted({record.reader for record in records if record.applied and record.step == step})
        for step in range(STEPS)
    ]


def compare_with_replay(folder, recipe, size, records):
    (folder / "counted.json").write_text(json.dumps(readers_by_step(records)))
    run(folder, HERE / "replay.py", recipe)
    replay = torch.load(folder / "replay.pt")
    for record in records:
        assert record.logged_step == record.step + 1
        if record.applied:  # Clipping and Adam hide the scale of a gradient, but its norm does not.
            assert record.norm == pytest.approx(replay["norms"][record.step], rel=1e-4), record
    names = set()
    for rank in range(size):
        first = torch.load(folder / f"first.{rank}.pt")
        for name, found in torch.load(folder / f"last.{rank}.pt").items():
            expected = replay["state"][name]
            error = (found - expected).norm() / (expected - first[name]).norm()
            assert error < 1e-3, (rank, name)
            names.add(name)
    assert names == replay["state"].keys()


@pytest.mark.parametrize(
    ("recipe", "size", "replica"),
    [("pipeline", 4, [0, 2]), ("interleaved", 4, [1, 3]), ("sharded_tensor", 8, [4, 5, 6, 7])],
)
def test_a_replica_returns_after_a_kill(recipe, size, replica, tmp_path):
    records = train(tmp_path, recipe, size, replica[-1:], FAULTY_STEP)
    assert (tmp_path / f"killed.{replica[-1]}").exists()
    assert sorted({record.rank for record in records if record.received}) == replica
    readers = readers_by_step(records)
    assert len(readers[FAULTY_STEP + 1]) == len(readers[0]) / 2
    assert readers[-2] == readers[-1] == readers[0]
    compare_with_replay(tmp_path, recipe, size, records)


def test_its_own_command_line_starts_with_only_the_name_of_the_launcher_changed(tmp_path):
    """The flags are those of torchtitan's run_train.sh."""
    write_assets(tmp_path)
    flags = "--nproc_per_node=2 --rdzv_backend c10d --rdzv_endpoint=localhost:0"
    flags += " --local-ranks-filter 0 --role rank --tee 3"
    flags += f" -m torchtitan.train --module {RECIPES} --config sharded"
    run(tmp_path, "-m", "papilio.run", *flags.split())
    output = (tmp_path / "output").read_text()
    assert re.search(rf"^\[rank0\]:.*step: +{STEPS} ", output, re.MULTILINE), output
    assert "[rank1]:" not in output


def test_the_job_resumes_after_all_replicas_have_died(tmp_path):
    records = train(tmp_path, "pipeline", 4, [0, 1], 5, "--save-every", 4)
    assert sorted(path.name for path in tmp_path.glob("killed.*")) == ["killed.0", "killed.1"]
    steps = [record.step for record in records if record.rank == 0]
    assert steps == [*range(5), *range(4, STEPS)]
    assert readers_by_step(records) == [[0, 1]] * STEPS
    compare_with_replay(tmp_path, "pipeline", 4, records)


def test_the_default_sharding_resumes_from_a_snapshot(tmp_path):
    records = train(tmp_path, "default", 2, [1], 5)
    assert (tmp_path / "killed.1").exists()
    assert re.search("resumes at step [45] from a snapshot", (tmp_path / "output").read_text())
    steps = [record.step for record in records if record.rank == 0]
    assert steps in ([*range(5), *range(4, STEPS)], [*range(STEPS)])
    assert readers_by_step(records) == [[0, 1]] * STEPS
    compare_with_replay(tmp_path, "default", 2, records)
