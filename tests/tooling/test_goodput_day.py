"""The day of faults: its accounts, its oracle, and a short day of each system."""

import json
import pathlib
import subprocess
import sys

import pytest

from bench.goodput import accounts, replay
from bench.goodput.plan import FAULTS, RANKS, Invalid
from bench.goodput.systems import SYSTEMS, TORCHFT
from papilio.bench import hosts

BENCH = pathlib.Path(__file__).resolve().parents[2] / "bench"
INSTALLED = [name for name in SYSTEMS if name != "torchft" or TORCHFT.exists()]


def record(kind, at, process="new", **fields):
    return {"kind": kind, "at": at, "rank": 0, "host": "node0", "process": process, **fields}


def update(at, step, process, ranks=RANKS):
    batches = [step * RANKS + rank for rank in range(ranks)]
    return record("update", at, process, before=step, after=step + 1, batches=batches, seconds=2)


def day_with_a_rollback():
    """Steps take 2 s. Step 3 is repeated after a kill, and the last step lacks a rank."""
    return [
        record("start", 0, "old", state=0),
        *(update(10 + 2 * step, step, "old") for step in range(4)),
        update(20, 0, "alone", ranks=1) | {"after": "a state that no other rank has"},
        update(26, 3, "new"),
        update(28, 4, "new"),
        update(30, 5, "new", ranks=2),
        *(record("end", 31, state=6, weights="equal") for _ in range(RANKS)),
    ]


def test_only_the_batches_of_the_final_model_count():
    result = accounts.summarize(day_with_a_rollback(), [record("kill", 17, "old", complete=17)])
    assert result["counted"] == [(2, 2, 3), (4, 2, 3), (16, 2, 3), (18, 2, 3), (20, 2, 2)]
    assert result["goodput"] == pytest.approx(14 / 30)
    assert result["lost"] == {"kill": pytest.approx(10 + 2 / 3)}


@pytest.mark.parametrize(("seconds", "useful"), [(1.5, 1), (30, 2)])
def test_a_step_counts_for_at_most_its_own_time_and_the_usual_one(seconds, useful):
    assert accounts.useful_seconds({"seconds": seconds, "batches": [0, 1]}, step=3) == useful


def test_a_rollback_is_charged_to_the_fault_that_caused_it():
    records = [update(0, 0, "old"), update(7, 1, "old"), update(20, 1, "new")]
    faults = [record("hang", 1), record("kill", 8)]
    assert accounts.losses(records, faults, step=2) == {"hang": 5, "kill": 13}


@pytest.mark.parametrize(
    ("index", "change", "error"),
    [
        (-1, {"weights": "other"}, "different weights"),
        (-1, {"kind": "batch"}, "2 ranks ended"),
        (2, {"before": "unknown"}, "do not lead"),
        (2, {"batches": [0, 4, 5]}, "counted twice"),
    ],
)
def test_inconsistent_records_give_no_figure(index, change, error):
    records = day_with_a_rollback()
    records[index] |= change
    with pytest.raises(Invalid, match=error):
        accounts.summarize(records, [])


@pytest.mark.parametrize("kind", sorted({fault.kind for fault in FAULTS}))
def test_a_fault_that_has_not_fired_gives_no_figure(kind):
    with pytest.raises(Invalid, match=f"do not show the {kind}"):
        accounts.summarize(day_with_a_rollback(), [record(kind, 11, "old", complete=11)])


@pytest.mark.nightly
def test_the_replay_notices_one_missing_batch_in_the_last_step():
    steps = [[RANKS * step + rank for rank in range(RANKS)] for step in range(90)]
    final = replay.train(steps, 64)
    assert replay.check(final, [batches[::-1] for batches in steps], 64) < 1e-5
    steps[-1].pop()
    with pytest.raises(Invalid, match="differs from its replay"):
        replay.check(final, steps, 64)


def run_program(name, flags, folder):
    command = [sys.executable, BENCH / name, *flags.split(), "--output-dir", folder]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.nightly
@pytest.mark.parametrize("system", [] if hosts.unavailable() else INSTALLED)
def test_a_system_gets_through_a_short_day(system, tmp_path):
    flags = f"--only {system} --width 64 --day 30 --wait 0.5 --imports 0"
    run_program("goodput/day.py", flags, tmp_path)
    result = json.loads((tmp_path / system / "result.json").read_text())
    assert [kind for _, kind in result["faults"]] == [fault.kind for fault in FAULTS]
    assert (tmp_path / "goodput.png").exists()
    assert not (tmp_path / "bench.json").exists(), "a short day must not reach the page"


@pytest.mark.nightly
def test_saves_returns_and_resumes_cost_more_than_their_floors(tmp_path):
    run_program("state_costs.py", "--millions 0.1", tmp_path)
    _, *rows = json.loads((tmp_path / "bench.json").read_text())["table"]
    assert [float(row[-1]) > 1 for row in rows] == [True] * 4
