"""A writer removes the files of another one only if that has ended or no longer advances."""

import os

import pytest

from papilio._job.checkpoints import checkpoint_folder

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True, params=[True, False], ids=["disk", "bucket"])
def file_system(request, monkeypatch):
    monkeypatch.setattr(checkpoint_folder, "_renames_folders", lambda _: request.param)


def begin(folder, number):
    return folder / checkpoint_folder.begin(folder / f"{number}-step-1", lambda: None)


def test_the_files_stay_while_their_process_writes(tmp_path):
    partial = begin(tmp_path, 1)
    with checkpoint_folder.writing(partial, tmp_path / "1-step-1"):
        begin(tmp_path, 2)
        assert partial.exists() and not checkpoint_folder.complete_in(tmp_path)
    begin(tmp_path, 3)
    assert not partial.exists()


def test_the_files_of_another_host_stay_while_they_change(tmp_path):
    partial = begin(tmp_path, 1)
    files = [partial / ".writer-elsewhere-1", partial / "__0_0.distcp"]
    for file in files:
        file.touch()
    for number, file in enumerate(files, 2):
        assert partial.exists()
        os.utime(file, (0, 0))
        begin(tmp_path, number)
    assert not partial.exists()


def test_a_complete_checkpoint_is_not_discarded(tmp_path):
    partial = begin(tmp_path, 1)
    checkpoint_folder.complete(partial, tmp_path / "1-step-1", lambda: None)
    checkpoint_folder.remove_if_abandoned(partial, lambda: None)
    assert checkpoint_folder.complete_in(tmp_path) == [tmp_path / "1-step-1"]
