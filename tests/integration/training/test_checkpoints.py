"""A job resumes exactly, and no fault during a save costs the previous checkpoint."""

import itertools
import json
import pathlib
import shutil

import pytest
from cluster import HERE, Cluster, RankDied
from scripts import PREAMBLE, results_of

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]

SAMPLES = pathlib.Path(HERE).parent / "released" / "checkpoints"
# Noise, shuffling, and a scheduler that is made after attach() and steps at the top of an epoch.
TRAINING = """
loader = torch.utils.data.DataLoader(torch.arange(40.0)[:, None].expand(40, 8).cos(), 2, True)
torch.manual_seed(rank)
job = papilio.attach(model, optimizer, checkpoint={folder}, save_every=4)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
result = [job.step]
for epoch in job.epochs(3):
    scheduler.step()
    for batch in job.batches(loader):
        assert job.step != {stop}, "outage"
        optimizer.zero_grad()
        model(batch + torch.randn(8)).square().mean().backward()
        optimizer.step()
result += [job.step, weights(model)]
"""


def run(source, size=1):
    with Cluster(size) as ranks:
        return ranks.all("collective", source=PREAMBLE + source)


def training(folder, stop=None):
    """Each rank has a folder of its own, as on hosts without a shared file system."""
    return TRAINING.format(folder=f"{str(folder)!r} + f'/{{rank}}'", stop=stop)


@pytest.mark.quick
def test_a_resumed_job_ends_with_the_same_bits(tmp_path):
    expected = results_of(run(training(tmp_path / "whole"), 2))[0]
    assert "outage" in run(training(tmp_path / "cut", 18), 2)[0]["text"]
    assert results_of(run(training(tmp_path / "cut"), 2)) == [[16, *expected[1:]]] * 2
    assert results_of(run(training(tmp_path / "cut"), 1)) == [[30, *expected[1:]]]
    names = sorted(path.name for path in (tmp_path / "cut/0").iterdir())
    assert names == ["000007-step-28", "000008-step-30"]


STREAM = """
job = papilio.attach(model, optimizer, checkpoint={folder!r}, save_every=3, keep=1)
result = []
for epoch in job.epochs(1):
    for batch in job.batches([torch.arange(512.0).view(64, 8) / 512 + i for i in range(6)]):
        assert job.step != {stop}, "outage"
        result.append(batch[0, 0].item())
        model(batch).mean().backward()
        optimizer.step()
"""


def test_a_checkpoint_of_format_1_resumes_within_a_stream(tmp_path):
    """It holds a checksum of the stream's first batch."""
    folder = shutil.copytree(SAMPLES / "format-1-stream", tmp_path / "saved")
    assert results_of(run(STREAM.format(folder=str(folder), stop=None))) == [[3, 4, 5]]


@pytest.mark.quick
@pytest.mark.newest_torch("an older torch cannot read the stored sample")
def test_a_checkpoint_of_format_1_resumes(tmp_path):
    shutil.copytree(SAMPLES / "format-1", tmp_path / "0")
    first, last, weights = results_of(run(training(tmp_path), 2))[0]
    assert (first, last) == (16, 30)
    assert weights == pytest.approx(json.loads((SAMPLES / "final.json").read_text()), abs=1e-4)


@pytest.mark.parametrize(
    ("name", "change", "why"),
    [
        ("papilio.json", lambda b: b.replace(b'"format": 1', b'"format": 9'), "a newer Papilio"),
        ("structure.json", lambda b: b.replace(b"0.999", b"0.998"), "checksum"),
        ("__0_0.distcp", lambda b: b[: len(b) // 2], "move it away"),
    ],
)
def test_a_damaged_checkpoint_is_refused_on_all_ranks_and_kept(name, change, why, tmp_path):
    shutil.copytree(SAMPLES / "format-1", tmp_path / "0")
    (path,) = tmp_path.glob(f"0/*/{name}")
    path.write_bytes(change(path.read_bytes()))
    for answer in run(training(tmp_path), 2):
        assert answer["error"] == "CheckpointError" and why in answer["text"], answer
    assert path.exists()


SAVING = """
job = papilio.attach(model, optimizer, checkpoint={folder!r}, keep=1)
assert job.step == 0 or updates(optimizer) == job.step
result = job.step
train(model, optimizer, 0)
{fault}
job.save()
"""
KILL_AT_OPERATION = """
import itertools, sys
operations = itertools.count()
def audit(event, arguments):
    if event in ("os.rename", "os.remove") or event == "open" and arguments[2] & os.O_CREAT:
        die_once(rank == 0 and next(operations) == {})
sys.addaudithook(audit)
"""


def saving(folder, fault=""):
    return SAVING.format(folder=str(folder), fault=fault)


def test_a_kill_before_any_file_operation_leaves_a_checkpoint(tmp_path):
    results_of(run(saving(tmp_path)))
    for operation in itertools.count():
        try:
            (step,) = results_of(run(saving(tmp_path, KILL_AT_OPERATION.format(operation))))
            break
        except RankDied:
            assert list(tmp_path.glob("*-step-*"))
            for abandoned in [
                *tmp_path.glob(".papilio-*"),
                *sorted(tmp_path.glob("*-step-*"))[:-1],
            ]:
                shutil.rmtree(abandoned)  # so that each attempt has the same operations
    assert operation > 8 and step > 1


def test_the_next_member_writes_if_the_writer_dies(tmp_path):
    source = PREAMBLE + saving(tmp_path, KILL_AT_OPERATION.format(2))
    with Cluster(2) as ranks:
        ranks[0].send("collective", source=source)
        ranks[1].run(source)
        assert ranks[0].wait() == -9
    assert [path.name for path in tmp_path.iterdir()] == ["000002-step-1"]
    assert results_of(run(saving(tmp_path))) == [1]


def test_a_disk_without_room_is_an_error_on_all_ranks(tmp_path):
    results_of(run(saving(tmp_path)))
    full = "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (5000, 5000))"
    for answer in run(saving(tmp_path, full), 2):
        assert answer["error"] == "CheckpointError" and "File too large" in answer["text"], answer
    assert len(list(tmp_path.iterdir())) == 1 and results_of(run(saving(tmp_path))) == [1]


EPOCHS = """
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
how, stops = {how!r}, {stops}
every = 5 if how == "periodic" else None
job = papilio.attach(model, optimizer, scheduler, checkpoint={folder!r}, save_every=every)
for epoch in job.epochs(4):
    sizes = 0
    for batch in job.batches(range(5)):
        how == "before the batch" and job.save()
        assert not (stops and job.step == 12), "outage"
        train(model, optimizer, batch)
        sizes += 1
    assert sizes, "an epoch without batches"
    how == "before the scheduler" and job.save()
    scheduler.step()
    how == "after the scheduler" and job.save()
    if how == "break" and stops:
        break
job.save()
result = [updates(optimizer), scheduler.last_epoch]
"""


@pytest.mark.parametrize(
    "how",
    [
        "periodic",
        pytest.param("before the batch", marks=pytest.mark.nightly),
        "before the scheduler",
        pytest.param("after the scheduler", marks=pytest.mark.nightly),
        pytest.param("break", marks=pytest.mark.nightly),
    ],
)
def test_no_part_of_an_epoch_is_repeated_or_skipped(how, tmp_path):
    run(EPOCHS.format(how=how, stops=True, folder=str(tmp_path)))
    assert max(tmp_path.iterdir()).name.endswith(("-5", "-10", "-12"))
    assert results_of(run(EPOCHS.format(how=how, stops=False, folder=str(tmp_path)))) == [[20, 4]]


def test_a_single_checkpoint_is_not_taken_for_an_empty_folder(tmp_path):
    shutil.copytree(SAMPLES / "format-1", tmp_path / "0")
    assert "a single checkpoint" in run(saving(max(tmp_path.glob("0/*"))))[0]["text"]
