"""Checkpoints on NFS, on mounted buckets, and between versions of Python."""

import itertools
import pickletools
import shutil

import pytest
from cluster import Cluster, RankDied
from scripts import await_line, results_of, with_restart
from test_checkpoints import KILL_AT_OPERATION, SAMPLES, run, saving, training

from papilio._job.checkpoints import checkpoint_folder

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]

# Like gcsfuse, the mount renames only files; like Mountpoint for S3, it renames nothing.
MOUNT = """
import errno, sys
def refuse(event, arguments):
    if event == "os.rename" and os.path.exists(arguments[0]) and {}:
        raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))
sys.addaudithook(refuse)
"""
NO_FOLDER_RENAMES = MOUNT.format("os.path.isdir(arguments[0])")


@pytest.mark.quick
def test_a_bucket_that_cannot_rename_folders_keeps_checkpoints(tmp_path):
    expected = results_of(run(training(tmp_path / "disk"), 2))[0]
    assert "outage" in run(NO_FOLDER_RENAMES + training(tmp_path / "bucket", 18), 2)[0]["text"]
    resumed = results_of(run(NO_FOLDER_RENAMES + training(tmp_path / "bucket"), 2))
    assert resumed == [[16, *expected[1:]]] * 2
    names = sorted(path.name for path in (tmp_path / "bucket/0").iterdir())
    assert names == ["000007-step-28", "000008-step-30"]


@pytest.mark.nightly
def test_a_kill_at_any_file_operation_leaves_a_checkpoint_in_a_bucket(tmp_path):
    first, folder = tmp_path / "first", tmp_path / "bucket"
    results_of(run(saving(first)))
    steps = set()
    for operation in itertools.count():
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(first, folder)
        try:
            results_of(run(NO_FOLDER_RENAMES + saving(folder, KILL_AT_OPERATION.format(operation))))
            break
        except RankDied:
            steps.update(results_of(run(NO_FOLDER_RENAMES + saving(folder))))
            assert list(folder.iterdir()) == checkpoint_folder.complete_in(folder)
    assert operation > 8 and steps == {1, 2}


def test_a_folder_that_cannot_hold_checkpoints_is_refused_at_the_start(tmp_path):
    for answer in run(MOUNT.format(True) + saving(tmp_path, "assert False, 'it trained'"), 2):
        assert answer["error"] == "CheckpointError", answer
        assert f"cannot keep checkpoints in {tmp_path} (Operation not supported)" in answer["text"]
    assert not list(tmp_path.iterdir())


def test_one_usable_folder_is_enough(tmp_path):
    assert results_of(run(MOUNT.format("rank == 0") + saving(tmp_path), 2)) == [0, 0]
    assert results_of(run(saving(tmp_path))) == [1]


RETURNS_WITH_ANOTHER_FOLDER = """
folder = {folder!r} + ("/file/saved" if "PAPILIO_REJOIN" in os.environ else "/saved")
job = papilio.attach(model, optimizer, checkpoint=folder)
for step in job.steps(60):
    die_once(rank == 1 and step == 3)
    train(model, optimizer, step)
    pace()
"""


def test_a_late_rank_is_told_at_once_that_its_folder_is_unusable(tmp_path):
    (tmp_path / "file").touch()
    with Cluster(2) as ranks:
        results_of(with_restart(ranks, 1, RETURNS_WITH_ANOTHER_FOLDER.format(folder=str(tmp_path))))
        await_line(ranks[1], f"cannot keep checkpoints in {tmp_path}/file/saved (Not a directory)")
    assert list(tmp_path.glob("saved/*-step-60"))


# An NFS client remembers that a name was missing, and torch has looked for the metadata.
SHARDED = """
import pathlib
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
if rank == 1:
    exists = pathlib.Path.exists
    pathlib.Path.exists = lambda path: path.name != ".metadata" and exists(path)
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
model = fully_shard(torch.nn.Linear(8, 8), mesh=mesh)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job = papilio.attach(model, optimizer, checkpoint={folder})
result = job.step
for step in job.steps(2):
    train(model, optimizer, step)
"""


def test_a_sharded_checkpoint_survives_cached_lookups(tmp_path):
    source = SHARDED.format(folder=repr(str(tmp_path)))
    assert results_of(run(source, 4)) == [0] * 4
    assert results_of(run(source, 4)) == [2] * 4


def test_a_replica_whose_ranks_share_no_folder_is_still_told(tmp_path):
    for answer in run(SHARDED.format(folder=f"{str(tmp_path)!r} + f'/{{rank}}'"), 4):
        assert "must share the checkpoint folder" in answer["text"], answer
    assert not list(tmp_path.glob("*/*"))


def test_the_metadata_names_no_class_that_python_has_moved(tmp_path):
    results_of(run(saving(tmp_path)))
    (metadata,) = tmp_path.glob("*/.metadata")
    words = [argument for _, argument, _ in pickletools.genops(metadata.read_bytes())]
    assert "StorageMeta" in words and "PosixPath" not in words


def test_a_checkpoint_that_python_313_has_written_resumes(tmp_path):
    shutil.copytree(SAMPLES / "format-1", tmp_path / "0")
    (metadata,) = tmp_path.glob("0/*/.metadata")
    renamed = metadata.read_bytes().replace(b"\x8c\x07pathlib", b"\x8c\x0epathlib._local")
    assert b"pathlib._local" in renamed
    metadata.write_bytes(renamed[:2] + renamed[11:])  # without the frame, whose length has changed
    assert results_of(run(training(tmp_path), 2))[0][:2] == [16, 30]
