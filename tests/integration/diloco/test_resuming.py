"""A DiLoCo job resumes from its checkpoint with any number of members."""

import pathlib
import shutil

import pytest
import tiers
from cluster import Cluster
from diloco_scripts import HEAD

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]

SAMPLE = pathlib.Path(__file__).parents[2] / "released" / "checkpoints" / "format-1-diloco"
TRAINING = """
model, optimizer = tally(200)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1.0)
if "{kind}" == "attach":
    model = torch.nn.parallel.DistributedDataParallel(model)
job = papilio.{kind}(model, optimizer, scheduler, checkpoint={folder!r}, save_every=6, {more})
before, seen = weights(model), []
for epoch in job.epochs(1):
    for batch in job.batches(torch.utils.data.DataLoader(range(200), {batch}, shuffle=True)):
        assert scheduler.last_epoch == job.step
        die_once({stops} and job.step >= 14)
        add(model, optimizer, batch)
        scheduler.step()
        seen += batch.tolist()
result = [seen, before, weights(model), job.samples]
"""
OPTIONS = "every=3, overlap=False, outer_momentum=0.5"


def stop_midway(folder, kind="DiLoCo", more=OPTIONS):
    source = TRAINING.format(kind=kind, folder=str(folder), more=more, batch=2, stops=True)
    with Cluster(3) as ranks:
        for rank in ranks:
            rank.send("collective", source=HEAD + source)
        assert [rank.wait(60) for rank in ranks] == [-9] * 3


def resume(folder, size, batch=2):
    """Checks that exactly the samples that the checkpoint lacks are trained on."""
    source = TRAINING.format(
        kind="DiLoCo", folder=str(folder), more=OPTIONS, batch=batch, stops=False
    )
    with Cluster(size) as ranks:
        results = ranks.run(HEAD + source)
    assert all(one[1:] == results[0][1:] for one in results)
    _, before, after, samples = results[0]
    lacking = [index for index, value in enumerate(before) if value == 0]
    assert sorted(index for one in results for index in one[0]) == lacking
    assert 0 < len(lacking) < 200 and min(after) > 0
    return samples


@pytest.mark.parametrize(("size", "batch"), tiers.cases([(2, 2), (4, 1)], ci=[(4, 1)]))
def test_with_another_number_of_members(size, batch, tmp_path):
    stop_midway(tmp_path)
    assert resume(tmp_path, size, batch) == 200


@pytest.mark.quick
@pytest.mark.newest_torch("an older torch cannot read the stored sample")
def test_from_a_stored_sample(tmp_path):
    assert resume(shutil.copytree(SAMPLE, tmp_path / "saved"), 2) == 200


def test_from_a_checkpoint_of_attach(tmp_path):
    stop_midway(tmp_path, "attach", "")
    assert resume(tmp_path, 2) == 200 - 12 * 3 * 2


def test_the_last_checkpoint_has_a_round_that_adds_no_step(tmp_path):
    """Rank 1 misses the first round, and offers its only step after the checkpoint of step 4."""
    setup = f"""
model, optimizer = tally(2)
job = papilio.DiLoCo(model, optimizer, every=4, codec="raw", outer_lr=1, on_round=rounds.append,
                     checkpoint={str(tmp_path)!r}, save_every=4)
"""
    training = """
from cluster import wait_until
for step in job.steps(100):
    if step >= 4 or (rank == 1 and step):
        break
    if rank == 1:
        wait_until(lambda: job.outer_state_dict()["counts"].any(), 60, "the first round")
    add(model, optimizer, rank)
job.finish()
result = [weights(model), counted(rounds, 2), [one.step for one in rounds]]
"""
    with Cluster(2, patience=3) as ranks:
        assert ranks.run(HEAD + setup + training) == [[[4, 1], [[4, 0], [0, 1]], [4, 4]]] * 2
    with Cluster(1) as ranks:
        assert ranks.run(HEAD + setup + "result = weights(model)") == [[4, 1]]
