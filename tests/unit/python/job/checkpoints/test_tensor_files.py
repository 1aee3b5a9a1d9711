"""Pieces are read back exactly, by Papilio and by torch, and every damaged one is refused."""

import json

import pytest
import torch
import torch.distributed.checkpoint as dcp

from papilio._job.checkpoints import tensor_files
from papilio._job.checkpoints.staging import Staging
from papilio._job.checkpoints.tensor_files import Shard, shard_of

pytestmark = [pytest.mark.quick, pytest.mark.filterwarnings("ignore:torch.distributed is")]

VALUES = torch.arange(210.0).view(2, 3, 5, 7)
TENSORS = {
    "plain": VALUES,
    "channels last": VALUES.contiguous(memory_format=torch.channels_last),
    "view": VALUES[1, :, 1:4],
    "expanded": torch.ones(1).expand(40),
    "scalar": torch.tensor(3),
    "empty": torch.empty(0, 4),
    "conjugate": (VALUES * 1j).conj(),
    **{str(kind): VALUES.to(kind) for kind in (torch.bool, torch.bfloat16, torch.float8_e4m3fn)},
}


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(tensor_files, "_PIECE", 100)
    monkeypatch.setattr(tensor_files, "_FILE", 30_000)


def write(folder, shards, position=0):
    return json.loads(json.dumps(tensor_files.write(folder, position, shards, lambda: None)))


@pytest.mark.parametrize("is_staged", [False, True])
def test_both_readers_get_all_kinds_of_tensors(is_staged, tmp_path):
    shards = [shard_of(tensor, [name, f"tied {name}"]) for name, tensor in TENSORS.items()]
    assert not is_staged or Staging().take(shards, 1 << 20)
    index = tensor_files.merge([write(tmp_path, shards)])
    assert len(list(tmp_path.iterdir())) > 1
    (tmp_path / ".metadata").write_bytes(tensor_files.torch_metadata(index))
    ours = {name: torch.zeros_like(tensor) for name, tensor in TENSORS.items()}
    theirs = {f"tied {name}": torch.zeros_like(tensor) for name, tensor in TENSORS.items()}
    tensor_files.read(tmp_path, index, ours)
    dcp.load(theirs, checkpoint_id=tmp_path, no_dist=True)
    for name, tensor in TENSORS.items():
        assert ours[name].tolist() == theirs[f"tied {name}"].tolist() == tensor.tolist()


def test_shards_must_add_up_to_their_tensor(tmp_path):
    indexes = [
        write(tmp_path, [Shard(["x"], VALUES.shape, [0, 0, 0, 3 * position], part)], position)
        for position, part in enumerate(VALUES.split(3, -1))
    ]
    whole = torch.zeros_like(VALUES)
    tensor_files.read(tmp_path, tensor_files.merge(indexes), {"x": whole})
    assert torch.equal(whole, VALUES)
    with pytest.raises(ValueError, match="do not add up"):
        tensor_files.merge([indexes[0], indexes[0], indexes[2]])


def test_a_changed_or_truncated_piece_is_refused(tmp_path):
    index = write(tmp_path, [shard_of(VALUES, ["x"])])
    for _, _, name, _, offset, _ in index["x"]["pieces"]:
        intact = (tmp_path / name).read_bytes()
        for damaged in (intact[:offset] + b"\1" + intact[offset + 1 :], intact[: offset + 1]):
            (tmp_path / name).write_bytes(damaged)
            with pytest.raises(ValueError, match="checksum"):
                tensor_files.read(tmp_path, index, {"x": VALUES.clone()})
        (tmp_path / name).write_bytes(intact)


def test_a_second_copy_needs_no_new_memory():
    staging = Staging()
    first, second = (shard_of(VALUES, ["x"]) for _ in range(2))
    assert not staging.take([first], VALUES.nbytes - 1)
    assert staging.take([first], 1 << 20) and staging.take([second], 0)
    assert first.values.data_ptr() == second.values.data_ptr() != VALUES.data_ptr()
