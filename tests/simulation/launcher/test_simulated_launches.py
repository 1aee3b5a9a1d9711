"""The launcher keeps its promises to scripts of many habits, under up to three faults."""

import pytest
import real_launch
import tiers
from mutation import disabled
from simulated_launch import simulate

from bench.bed import forked

pytestmark = pytest.mark.timeout(900)

# The function, the text that is replaced, its replacement, and what the simulation must report.
MUTANTS = {
    "a rank with status 0 can be lost": (
        "coordinator:lost_ranks", " or one.step < lacking_step", "", "without all ranks",
    ),
    "survivors that finish are no success": (
        "coordinator:Coordinator._finish", "not self.lost or", "True or", "without all ranks",
    ),
    "all ranks stop before any starts again": (
        "coordinator:Coordinator._await_stop", "order.is_leaving or running", "order.is_leaving",
        "beside running ones",
    ),
    "restarts are limited": (
        "coordinator:Coordinator._restart", "self._stop(now, phase)",
        "self._budget.reset(self._budget.everybody); self._stop(now, phase)", "too many restarts",
    ),
    "a save needs the files of its predecessors": (
        "catalog:Catalog.lacks_files", "self._needed(entry) - listing.shape_of(entry.written)",
        "False", "damaged",
    ),
    "the files of an earlier save do not count": (
        "catalog:Catalog._on_change", "Entry(path, files, fresh,", "Entry(path, files, set(files),",
        "damaged",
    ),
    "a file's format shows that it is cut off": (
        "listing:is_damaged", "file.content is Content.TRUNCATED", "False", "damaged",
    ),
    "a file of an unknown format needs its usual size": (
        "catalog:Catalog.proves_itself", "is_doubtful and", "False and", "damaged",
    ),
    "a checkpoint that is overwritten is copied": (
        "watcher:Watcher.protect", "not catalog.overwrites", "True", "no checkpoint is left",
    ),
    "the last checkpoint of all ranks is kept": (
        "catalog:Catalog.to_keep", "None if is_safe else entry",
        "entry if self.overwrites and len(complete) > 1 else None", "no checkpoint is left",
    ),
    "a new launcher reads the journal": (
        "watcher:Watcher._claim", "text is None", "True", "",
    ),
    "numbers order the checkpoints": (
        "listing:by_age", "numbers_of(path), ", "", "and not",
    ),
    "a script that searches finds nothing newer": (
        "watcher:Watcher._arrange", "(is_debris or not self._names_checkpoint)", "is_debris",
        "damaged",
    ),
    "an empty folder is no checkpoint": (
        "watcher:Watcher._arrange", "if is_alike and", "if False and", "damaged",
    ),
    "no training restarts from step 0": (
        "watcher:Watcher._require_no_progress", "if steps:", "if False:", "from step 0",
    ),
    "one failed start does not blame a checkpoint": (
        "resume:on_failed_start", "entry.failures += 1", "entry.failures += 2", "and not",
    ),
    "a finished job leaves no copy": (
        "watcher:Watcher.finish", "disk.discard()", "pass", "a copy is left behind",
    ),
}  # fmt: skip


@pytest.mark.parametrize("first", tiers.cases(range(0, 1000, 20), quick=[0], ci=[20]))
def test_simulated_runs(first):
    worlds = [simulate(seed) for seed in range(first, first + 20)]
    assert sum(world.promises.faults for world in worlds) >= 20


@pytest.mark.nightly
@pytest.mark.parametrize("rule", MUTANTS)
def test_the_simulation_fails_without_the_rule(rule):
    name, old, new, report = MUTANTS[rule]
    with disabled(f"_launch.recovery.{name}", old, new):
        for seed in range(1000):
            try:
                simulate(seed)
            except AssertionError as error:
                if report in str(error).partition("\n")[0]:
                    return print(str(error).partition("\n")[0])
    pytest.fail("the simulation has not noticed")


@pytest.mark.parametrize("seed", tiers.cases(range(50), ci=[2, 14]))
def test_runs_with_real_processes(seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PAPILIO_PATIENCE", "60")
    assert real_launch.run(seed, forked.run).faults
