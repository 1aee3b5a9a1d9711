"""What the launcher does to the files of a script."""

import os
import pathlib
import shutil

import pytest
import torch

from papilio._launch.recovery.catalog import Ranks
from papilio._launch.recovery.disk import Disk, Superseded
from papilio._launch.recovery.resume import Refusal
from papilio._launch.recovery.watcher import Watcher

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.mkdir("out")


class Launch:
    def __init__(self, pattern, job="a", names_checkpoint=True, generation=0):
        self.disk = Disk(pattern, job, generation)
        self.watcher = Watcher(pattern, self.disk, names_checkpoint, print)
        self.path = self.watcher.prepare(1, Ranks(), 0, False)
        self._tick = 0

    def train(self, are_present=True):
        for _ in range(3):
            self._tick += 2
            self.watcher.look(self._tick, (), lambda: Ranks(self._tick, are_present=are_present))
            self.disk.wait()

    def end(self, status):
        self.watcher.finish(Ranks(self._tick), status, False, is_quiet=True)


def test_the_output_folder_stays_empty_until_the_script_saves():
    Launch("out/step_*").train()
    assert os.listdir("out") == []


def test_a_second_job_is_refused_but_a_successor_is_not():
    torch.save(1, "out/last.pt")
    first = Launch("out/last.pt")
    with pytest.raises(Refusal, match="another job is writing"):
        Launch("out/last.pt", job="b")
    first.disk.wait()
    assert Launch("out/last.pt").path == "out/last.pt"


@pytest.mark.parametrize(("has_saved", "generation"), [(True, 0), (True, 7), (False, 7)])
@pytest.mark.parametrize("has_finished", [True, False])
def test_a_launcher_finds_out_that_it_has_a_successor(has_saved, generation, has_finished):
    first = Launch("out/last.pt")
    if has_saved:
        torch.save(1, "out/last.pt")
    first.train()
    first.watcher.require_ownership()
    second = Launch("out/last.pt", generation=generation)
    torch.save(2, "out/last.pt")
    second.train()
    second.end(0) if has_finished else second.watcher.require_ownership()
    with pytest.raises(Superseded):
        first.watcher.require_ownership()


def test_a_replaced_launcher_cannot_take_the_checkpoints_from_a_spare():
    first, second = Launch("out/last.pt"), Launch("out/last.pt", generation=7)
    torch.save(1, "out/last.pt")
    first.train()
    second.watcher.require_ownership()


@pytest.mark.parametrize("has_ended", [True, False])
def test_deleting_the_checkpoint_never_resumes_from_its_copy(has_ended):
    launch = Launch("out/last.pt")
    torch.save(1, "out/last.pt")
    launch.train()
    launch.end(143) if has_ended else launch.watcher.close()
    os.unlink("out/last.pt")
    if has_ended:
        assert Launch("out/last.pt").path is None
    else:
        with pytest.raises(Refusal, match="has vanished"):
            Launch("out/last.pt")


def test_a_link_to_another_disk_survives_a_restore():
    os.mkdir("elsewhere")
    os.symlink("../elsewhere/last.pt", "out/last.pt")
    launch = Launch("out/last.pt", names_checkpoint=False)
    torch.save(1, "out/last.pt")
    launch.train()
    os.truncate("out/last.pt", 10)
    assert launch.watcher.prepare(2, Ranks(), 3, False) == "out/last.pt"
    assert os.path.islink("out/last.pt") and torch.load("elsewhere/last.pt") == 1
    launch.end(0)


def test_the_last_match_is_never_moved():
    pathlib.Path("out/step_1.pt").write_bytes(b"PK\x03\x04 cut")
    with pytest.raises(Refusal, match=r"out/step_1\.pt is incomplete"):
        Launch("out/step_*", names_checkpoint=False)
    assert os.path.exists("out/step_1.pt")


def test_the_survivors_cannot_rotate_the_last_checkpoint_of_all_ranks_away():
    launch = Launch("out/step_*")
    for step in range(1, 5):
        os.mkdir(f"out/step_{step}")
        for name in ("model", "sampler")[: 2 if step < 3 else 1]:
            torch.save(step, f"out/step_{step}/{name}.pt")
        shutil.rmtree(f"out/step_{step - 2}", ignore_errors=True)
        launch.train(are_present=step < 3)
    assert launch.watcher.prepare(2, Ranks(), 12, False) == "out/step_2"
    assert torch.load("out/step_2/sampler.pt") == 2
    launch.end(0)


def test_a_pin_leaves_the_newest_file_with_the_newest_change_time():
    launch = Launch("out/step_*")
    for step in (1, 2):
        torch.save(step, f"out/step_{step}")
        launch.train()
    launch.train(are_present=False)
    assert os.stat("out/step_2").st_nlink == 2
    torch.save(3, "out/step_3")
    launch.train()
    assert os.stat("out/step_2").st_nlink == 1
    assert os.path.getctime("out/step_3") > os.path.getctime("out/step_2")
