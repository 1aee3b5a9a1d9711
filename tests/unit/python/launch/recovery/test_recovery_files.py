"""What the launcher reads from a checkpoint's files, and from its own flags."""

import glob
import json
import os
from unittest import mock

import pytest
import torch

from papilio._launch.arguments import parse
from papilio._launch.recovery import files, flags
from papilio._launch.recovery.listing import Content

pytestmark = pytest.mark.quick


def write_safetensors(path):
    header = json.dumps({"__metadata__": {}, "w": {"data_offsets": [0, 400]}}).encode()
    path.write_bytes(len(header).to_bytes(8, "little") + header + bytes(400))


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("a.pt", lambda path: torch.save(torch.ones(100), path)),
        ("a.safetensors", write_safetensors),
    ],
)
def test_a_file_that_is_cut_anywhere_is_not_whole(name, write, tmp_path):
    path = tmp_path / name
    write(path)
    assert files.files_of(str(path))[""].content is Content.WHOLE
    for size in reversed(range(path.stat().st_size)):
        os.truncate(path, size)
        assert files.files_of(str(path))[""].content is Content.TRUNCATED, size


@pytest.mark.parametrize("metadata", [".metadata", "__0.metadata"])
def test_a_distributed_checkpoint_needs_its_metadata(metadata, tmp_path):
    (tmp_path / "__0_0.distcp").write_bytes(b"data")
    assert files.files_of(str(tmp_path))["__0_0.distcp"].content is Content.TRUNCATED
    (tmp_path / metadata).write_bytes(b"data")
    os.utime(tmp_path / metadata, (1, 1))  # as after a copy
    assert files.files_of(str(tmp_path))["__0_0.distcp"].content is Content.WHOLE


def test_only_files_that_are_open_for_writing_count(tmp_path):
    paths = [str(tmp_path / name) for name in ("step_1", "step_10")]
    for path in paths:
        os.mkdir(path)
        with open(f"{path}/model", "w"):
            pass
    with open(f"{paths[0]}/model"), open(f"{paths[1]}/model", "a"):
        assert files.being_written(paths, [os.getpid()]) == {paths[1]}


@pytest.mark.parametrize("value", ["--resume {checkpoint}", "--from={checkpoint}", "--auto"])
def test_the_arguments_of_resume_may_look_like_flags(value):
    words = ["-n", "1", "--restarts", "1", "--keep-going", "--checkpoints", "./out/a*/"]
    options, _ = parse([*words, "--resume", value, "-m", "train", "--resume", "-x"])
    assert (options.checkpoints, options.arguments) == ("out/a*", ["--resume", "-x"])
    expected = [word.replace("{checkpoint}", "out/a b") for word in value.split()]
    assert flags.resume_arguments(options, "out/a b") == expected
    assert flags.resume_arguments(options, None) == []


@pytest.mark.parametrize(
    "words",
    [
        ["--checkpoints", "out/a"],
        ["--restarts=1", "--resume=-r"],
        ["--restarts=1", "--checkpoints", "."],
        ["--restarts=1", "--checkpoints", "out/a", "--resume", "'open"],
        ["--restarts=1", "--checkpoints", "out/a", "--checkpoint-wait=nan"],
        ["--restarts=1", "--checkpoints", "s3://bucket/step_*"],
        ["--restarts=1", "--checkpoints", "out/step_{step}.pt"],
        ["--backend", "gloo"],
    ],
)
def test_flags_that_cannot_work_are_refused(words):
    with pytest.raises(SystemExit) as refusal:
        parse(["-n1", *words, "-m", "train"])
    assert refusal.value.code == 64


def test_another_node_can_name_only_a_match_of_the_pattern():
    assert flags.matches("../out/*/step_*", "../out/a/step_1")
    for path in ("../out/../step_1", "../out/a/b/step_1", "/etc/passwd", "../out/a/other"):
        assert not flags.matches("../out/*/step_*", path)
    assert not flags.matches(None, "a")
    assert flags.matches("out/step_*", "out/.papilio-recovery/copy-1a-2b/step_1")
    assert not flags.matches("out/step_*", "out/.papilio-recovery/copy-1a-2b/../step_1")


@pytest.mark.parametrize("pattern", ["*", ".*", "a/*", "*/step_?", "*/step_1", "b/*", "a/.*", "c"])
def test_a_pattern_matches_as_in_a_shell(pattern, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for path in ("a/step_1", "a/step_22", "a/.hidden", ".d/step_1", f"a/{files.FOLDER}"):
        os.makedirs(path)
    os.symlink("nowhere", "c")
    assert files.find(pattern) == sorted(p for p in glob.glob(pattern) if files.FOLDER not in p)


def test_old_checkpoints_cost_no_system_call(tmp_path):
    for number in range(200):
        (tmp_path / f"step_{number}").mkdir()
    (tmp_path / "step_last").symlink_to("step_199")
    with mock.patch("os.lstat", wraps=os.lstat) as lstat:
        assert len(files.find(f"{tmp_path}/step_*")) == 200
    assert lstat.call_count < 50


def test_brackets_may_be_literal_and_links_to_matches_do_not_count(tmp_path):
    (folder := tmp_path / "lr=[3e-4]").mkdir()
    (folder / "step_1").touch()
    (folder / "latest").symlink_to("step_1")
    assert files.find(f"{folder}/*") == [f"{folder}/step_1"]
    assert flags.matches(f"{folder}/*", f"{folder}/step_1")
    assert files.find(f"{folder}/latest") == [f"{folder}/latest"]
