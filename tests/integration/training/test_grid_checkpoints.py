"""A replica saves by position unless one state with full tensors describes all of its ranks."""

import json
import pathlib
import shutil

import pytest
import torch
from grid_program import cluster, mesh_of, run
from paths import TESTS
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.placement_types import _StridedShard

from papilio._job.checkpoints import tensor_files

pytestmark = pytest.mark.timeout(180)

SAMPLE = TESTS / "released/checkpoints/format-4"
STAGES = {"pp": 2, "replicate": 2}  # the ranks 0 and 2 are a replica
ONE_PIPELINE = {"pp": 2, "replicate": 1}


@pytest.fixture(scope="module")
def four():
    with cluster(4) as ranks:
        yield ranks


@pytest.fixture(scope="module")
def two():
    with cluster(2) as ranks:
        yield ranks


def call(ranks, folder, layout, sizes, function="save_or_resume", **options):
    results, failures = run(ranks, f"{function}({str(folder)!r}, {layout!r}, {sizes}, **{options})")
    assert not failures
    return [results[rank] for rank in sorted(results)]


def manifest(folder):
    return json.loads((max(folder.glob("*-step-*")) / "papilio.json").read_text())


@pytest.mark.parametrize(
    "layout", [pytest.param("equal names", marks=pytest.mark.quick), "other names"]
)
def test_stages_resume_with_another_number_of_replicas(layout, four, two, tmp_path):
    saved = call(four, tmp_path, layout, STAGES, steps=2)
    assert saved[0]["values"] != saved[2]["values"]
    assert len(manifest(tmp_path)["positions"]) == 2
    assert call(four, tmp_path, layout, STAGES) == saved
    assert call(two, tmp_path, layout, ONE_PIPELINE) == [saved[0], saved[2]]


@pytest.mark.nightly
def test_sharded_stages_with_equal_names_resume_only_at_their_positions(four, tmp_path):
    sizes = {"replicate": 1, "pp": 2, "shard": 2}
    saved = call(four, tmp_path, "equal names", sizes, steps=2)
    assert "checksum" not in manifest(tmp_path)
    assert call(four, tmp_path, "equal names", sizes) == saved
    for other, why in [
        ({"replicate": 1, "shard": 2, "pp": 2}, "at position 1, the part of model.0."),
        ({"replicate": 1, "pp": 4}, "at position 0, the part of model.0."),
        ({"replicate": 2, "shard": 2}, "had 4 ranks, whereas this job's have 2"),
    ]:
        for text in call(four, tmp_path, "equal names", other, "refusal"):
            assert why in text and "the same parallelism" in text


def test_plain_shards_resume_only_at_their_place_in_the_mesh(four, tmp_path):
    call(four, tmp_path, "equal names", {"replicate": 1, "pp": 2, "ep": 2}, steps=1)
    for text in call(four, tmp_path, "equal names", {"replicate": 1, "ep": 2, "pp": 2}, "refusal"):
        assert "the place in the mesh was (ep 2/2, pp 1/2) and is now (ep 1/2, pp 2/2)" in text


def test_stages_with_equal_names_resume_only_in_their_order(four, two, tmp_path):
    saved = call(four, tmp_path, "equal names", STAGES, steps=1, lists=[[0, 2], [1, 3]])
    arguments = (two, tmp_path, "equal names", ONE_PIPELINE)
    for text in call(*arguments, "refusal", lists=[[1, 0]]):
        assert "list the ranks as in [[0, 2], [1, 3]]" in text
    assert call(*arguments, lists=[[0, 1]]) == [saved[0], saved[2]]


def test_dtensors_on_any_mesh_resume_with_another_sharding(four, two, tmp_path):
    sizes = {"replicate": 1, "shard": 2, "tp": 2}
    saved = call(four, tmp_path, "", sizes, steps=2, whole=True)[0]["values"]
    assert "positions" not in manifest(tmp_path)
    for ranks, other in [(four, sizes), (two, {"replicate": 1, "tp": 2})]:
        assert all(one["values"] == saved for one in call(ranks, tmp_path, "", other, whole=True))
    for text in call(two, tmp_path, "", {"replicate": 2}, "refusal"):
        assert "cannot resume its Counter_0" in text
    for resumed in call(two, tmp_path, "", {"replicate": 2}, whole=True, counts=False):
        assert resumed["values"] == saved


def test_running_statistics_are_kept_and_allow_another_sharding(four, two, tmp_path):
    options = {"whole": True, "declares": False}
    sizes = {"replicate": 2, "shard": 2}
    saved = call(four, tmp_path, "statistics", sizes, steps=2, **options)
    assert saved[0]["values"] != saved[1]["values"]
    assert call(four, tmp_path, "statistics", sizes, **options) == saved
    for resumed in call(two, tmp_path, "statistics", {"replicate": 2}, **options):
        assert resumed["values"] == saved[0]["values"]


def test_the_next_replica_writes_if_the_first_one_breaks(two, tmp_path):
    folder = tmp_path / "saved"
    with cluster(4) as ranks:
        source = f"save_or_resume({str(folder)!r}, 'other names', {STAGES}, steps=2, victim=2)"
        results, failures = run(ranks, source)
    assert (tmp_path / "fired").exists() and 2 in failures
    assert [path.name for path in folder.iterdir()] == ["000002-step-2"]
    resumed = call(two, folder, "other names", ONE_PIPELINE)
    assert [one["values"] for one in resumed] == [results[rank]["values"] for rank in (1, 3)]


@pytest.mark.quick
@pytest.mark.newest_torch("an older torch cannot read the stored sample")
def test_a_checkpoint_of_format_4_resumes(two, tmp_path):
    shutil.copytree(SAMPLE, tmp_path, dirs_exist_ok=True)
    expected = json.loads((SAMPLE / "resumed.json").read_text())
    assert call(two, tmp_path, "other names", ONE_PIPELINE) == expected


def test_each_position_has_a_checksum(two, tmp_path):
    shutil.copytree(SAMPLE, tmp_path, dirs_exist_ok=True)
    (file,) = tmp_path.glob("*/position-1/structure.json")
    assert '"lr", 0.1' in file.read_text()
    file.write_text(file.read_text().replace('"lr", 0.1', '"lr", 0.2'))
    for text in call(two, tmp_path, "other names", ONE_PIPELINE, "refusal"):
        assert "the contents of position-1 do not match their checksum" in text


def read_interleaved_rows(folder):
    folder = pathlib.Path(folder)
    whole = tensor_files.shard_of(torch.arange(8.0), ["x"])
    index = tensor_files.write(folder, torch.distributed.get_rank(), [whole], lambda: None)
    placements = [_StridedShard(0, split_factor=2)]
    tensor = DTensor.from_local(torch.zeros(4), mesh_of(tp=2), placements, shape=(8,), stride=(1,))
    tensor_files.read(folder, index, {"x": tensor})
    return tensor.to_local().tolist()


def test_a_shard_that_is_no_box_is_read(two, tmp_path):
    assert two.apply(read_interleaved_rows, str(tmp_path)) == [[0, 1, 4, 5], [2, 3, 6, 7]]


def with_statistics(ranks, folder, **options):
    sizes = {"replicate": 1, "shard": 2}
    return call(ranks, folder, "statistics", sizes, declares=False, **options)


@pytest.mark.quick
def test_a_checkpoint_of_format_7_resumes(two, tmp_path):
    shutil.copytree(SAMPLE.with_name("format-7"), tmp_path, dirs_exist_ok=True)
    assert with_statistics(two, tmp_path) == json.loads((tmp_path / "saved.json").read_text())


@pytest.mark.parametrize("name", ["structure.json", "receipt-1.json", "position-1/position.json"])
def test_each_description_of_format_7_has_a_checksum(name, two, tmp_path):
    shutil.copytree(SAMPLE.with_name("format-7"), tmp_path, dirs_exist_ok=True)
    file = tmp_path / "000001-step-2" / name
    file.write_text(file.read_text() + " ")
    for text in with_statistics(two, tmp_path, function="refusal"):
        assert "do not match" in text
