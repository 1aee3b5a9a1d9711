"""Sharded replicas drop out and return as a whole. tests/clusters has the longer cases."""

import pathlib
import shutil

import pytest
import torch.distributed.checkpoint as dcp
from cluster import HERE, Cluster, Zygote
from hsdp_program import SAMPLES, Program, Training, check, entries, run

pytestmark = pytest.mark.timeout(180)


@pytest.mark.parametrize(
    ("victim", "place", "backend", "averaged"),
    [
        pytest.param(3, "forward", None, (0,), marks=pytest.mark.quick),
        pytest.param(0, "backward", None, (), marks=pytest.mark.nightly),
        pytest.param(2, "between", "gloo", (0,), marks=pytest.mark.nightly),
    ],
)
def test_a_replica_restarts_after_a_kill(victim, place, backend, averaged, tmp_path):
    program = Program(faults=((victim, 2, place, "SIGKILL"),), shard_backend=backend)
    outcome = run(program, tmp_path)
    assert check(program, tmp_path, outcome)[:3] == [(0, 1), (0, 1), averaged]
    assert sorted(outcome.failures) == sorted([victim, victim ^ 1])
    assert {r for r, one in outcome.results.items() if one["received"]} == {victim, victim ^ 1}


@pytest.mark.nightly
def test_epochs_with_accumulation_resume_from_a_checkpoint(tmp_path):
    options = {"checkpoint": str(tmp_path / "saved"), "save_every": 2}
    for epochs in (1, 2):
        program = Program(loop="epochs", length=epochs, accumulate=2, options=options)
        outcome = run(program, tmp_path)
    assert check(program, tmp_path, outcome) == [(0, 1)] * 6
    assert outcome.results[3]["first"] == 3 and len(entries(tmp_path, "evaluation")) == 8
    samples = [i for entry in entries(tmp_path, "batch") for i in entry["ids"]]
    assert sorted(samples) == sorted([*range(SAMPLES)] * 2)
    plain = Training()
    state = {"model": plain.model, "FSDPSequential_0": plain.ema}
    dcp.load(state, checkpoint_id=max((tmp_path / "saved").iterdir()), no_dist=True)
    assert plain.values() == outcome.results[0]["values"]


def test_a_sharded_checkpoint_of_format_1_resumes(tmp_path):
    """The sample includes the log of its first epoch, so the replay covers both epochs."""
    sample = pathlib.Path(HERE).parent / "released/checkpoints/format-1-sharded"
    shutil.copytree(sample, tmp_path, dirs_exist_ok=True)
    options = {"checkpoint": str(tmp_path / "saved")}
    program = Program(loop="epochs", length=2, accumulate=2, options=options)
    outcome = run(program, tmp_path)
    assert outcome.results[3]["first"] == 3
    assert check(program, tmp_path, outcome) == [(0, 1)] * 6


REFUSALS = """
import pytest
from hsdp_program import *
from torch.distributed.tensor import Replicate, Shard

def attach(model, *others, **options):
    return papilio.attach(model, torch.optim.SGD(model.parameters(), 1), *others, **options)

def sharded(shape=(2, 2), **options):
    return fully_shard(network(), mesh=mesh_of(shape, **options))

mesh, partly, parallel = mesh_of((2, 2)), network(), torch.nn.Linear(4, 4, False)
fully_shard(partly[0], mesh=mesh)
parallel.weight = torch.nn.Parameter(
    distribute_tensor(parallel.weight.data, mesh, [Replicate(), Shard(0)])
)
for model, options, why in [
    (parallel, {}, "tensor parallelism"),
    (sharded(backend_override={0: "gloo"}), {}, "first mesh dimension"),
    (partly, {}, "root module"),
    (sharded(), {"local": [sharded()]}, "none of it in `local`"),
]:
    with pytest.raises(ValueError, match=why):
        attach(model, **options)

job = attach(sharded(), checkpoint=f"{folder}/{rank}")
with pytest.raises(papilio.CheckpointError, match="must share the checkpoint folder"):
    job.save()
assert not os.listdir(f"{folder}/{rank}")
job.close()

class LocalShards:
    state_dict = load_state_dict = lambda *_: {"shard": torch.full([3], rank % 2 / 2)}

saved = attach(sharded(), LocalShards(), checkpoint=folder).save()
assert (saved / "position-1").exists() and not (saved / ".metadata").exists()
"""


def test_what_cannot_work_is_refused(tmp_path):
    Zygote.get().load("hsdp_program")
    with Cluster(4) as ranks:
        ranks.run(f"folder = {str(tmp_path)!r}" + REFUSALS)
