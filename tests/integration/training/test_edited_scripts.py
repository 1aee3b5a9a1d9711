"""At a resume, an edited hyperparameter applies or is refused."""

import pytest
import torch
import torch.distributed as dist
from cluster import Cluster
from torch.optim import lr_scheduler

import papilio

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(scope="module")
def one():
    with Cluster(1) as ranks:
        yield ranks


@pytest.fixture(scope="module")
def two():
    with Cluster(2) as ranks:
        yield ranks


def schedule(optimizer, kind, length):
    if kind == "steps":
        return lr_scheduler.MultiStepLR(optimizer, [1, length], 0.5)
    parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, length)]
    return lr_scheduler.SequentialLR(optimizer, parts, [2])


def train(folder, steps, edits):
    """Returns the rate and the weight decay of each step, or the refusal."""
    script = {"lr": 0.1, "weight_decay": 0.01, "length": 5, "kind": "steps"} | edits
    model, api = torch.nn.Linear(2, 2), papilio.DiLoCo
    if not script.get("diloco"):
        model, api = torch.nn.parallel.DistributedDataParallel(model), papilio.attach
    lr = script["lr"] * dist.get_world_size()
    numbers = {key: script[key] for key in ("weight_decay", "amsgrad") if key in script}
    optimizer = torch.optim.AdamW(model.parameters(), lr, **numbers)
    others = [] if script.get("late") else [schedule(optimizer, script["kind"], script["length"])]
    options = {"local": [optimizer]} if script.get("local") else {}
    job, seen = None, []
    try:
        job = api(model, optimizer, *others, checkpoint=folder, **options)
        scheduler = others[0] if others else schedule(optimizer, script["kind"], script["length"])
        for _ in job.steps(steps):
            seen += [optimizer.param_groups[0][key] for key in ("lr", "weight_decay")]
            model(torch.ones(2)).sum().backward()
            optimizer.step()
            scheduler.step()
    except papilio.CheckpointError as error:
        return str(error)
    finally:
        if job:
            job.close()
    return seen


def expected(rate, decay):
    """Of the steps 3 to 5, between which lies the second milestone."""
    return pytest.approx([rate / 2, decay, rate / 2, decay, rate / 4, decay])


@pytest.mark.parametrize("script", [{}, {"late": True}, {"local": True}], ids=str)
def test_edited_numbers_of_the_optimizer_apply_in_a_cluster(script, two, tmp_path):
    two.apply(train, str(tmp_path), 3, script)
    edited = script | {"lr": 0.03, "weight_decay": 0.2}
    assert two.apply(train, str(tmp_path), 6, edited) == [expected(0.06, 0.2)] * 2


def test_edited_numbers_apply_under_diloco(one, tmp_path):
    one.apply(train, str(tmp_path), 3, {"diloco": True})
    edited = {"diloco": True, "lr": 0.03, "weight_decay": 0.2}
    assert one.apply(train, str(tmp_path), 6, edited) == [expected(0.03, 0.2)]


def test_values_that_derive_from_the_number_of_ranks_do_not_prevent_a_resume(one, two, tmp_path):
    two.apply(train, str(tmp_path), 3, {})
    assert one.apply(train, str(tmp_path), 6, {"length": 10}) == [expected(0.1, 0.01)]
    assert one.apply(train, str(tmp_path), 7, {"length": 10}) == [[0.025, 0.01]]


@pytest.mark.parametrize(
    ("script", "edit", "words"),
    [
        ({}, {"length": 9}, "milestones of MultiStepLR_0 was 1, 5, and is now 1, 9"),
        ({"late": True}, {"length": 9}, "milestones of MultiStepLR_0 was 1, 5"),
        ({"kind": "nested"}, {"length": 9}, "T_max of part 2 of SequentialLR_0 was 5"),
        ({}, {"amsgrad": True}, "amsgrad of group 0 of the optimizer was False"),
    ],
)
def test_an_edit_that_the_state_cannot_follow_is_refused(script, edit, words, two, tmp_path):
    two.apply(train, str(tmp_path), 3, script)
    for text in two.apply(train, str(tmp_path), 6, script | edit):
        assert words in text and "Restore that value" in text
    assert [len(seen) for seen in two.apply(train, str(tmp_path), 6, script)] == [6, 6]
