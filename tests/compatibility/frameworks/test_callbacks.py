"""The callbacks through faults of rank 0, compared with the framework alone."""

import collections
import functools
import signal

import pytest
from cluster import Cluster, Zygote, wait_until
from patience import LONG_PATIENCE
from scripts import results_of

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]

ENVIRONMENT = {"GROUP_RANK": "0", "LOCAL_WORLD_SIZE": "3", "HF_HUB_OFFLINE": "1"}


def run(framework, folder, fault=None, **options):
    Zygote.get().load("framework_programs")
    source = f"""
import contextlib, sys, framework_programs
with contextlib.redirect_stdout(sys.stderr):
    result = framework_programs.with_{framework}({str(folder)!r}, {fault!r}, **{options})
"""
    patience = 3.0 if fault in ("freeze", "death") else LONG_PATIENCE
    with Cluster(3, patience=patience, environment=ENVIRONMENT) as ranks:
        for rank in ranks:
            rank.send("collective", source=source)
        if fault == "freeze":
            saved = functools.partial(folder.glob, "*[-=][0-9][0-9]*")
            wait_until(lambda: len(list(saved())) >= 2, 100, "the next epoch")
            ranks[0].signal(signal.SIGCONT)
        elif fault:
            assert ranks[0].wait(100) == -signal.SIGKILL
        if fault == "restart":
            ranks.restart(0)
            ranks[0].send("collective", source=source)
        return results_of([rank.receive(100) for rank in ranks.ranks[fault == "death" :]])


def without_norm(framework):
    """The job gives the samples of a step to other ranks than Lightning, which a norm notices."""
    return {"normalizes": False} if framework == "lightning" else {}


def samples_by_step(results):
    steps = collections.defaultdict(list)
    for step, batch in (entry for result in results for entry in result["seen"]):
        steps[step] += batch
    return {step: sorted(samples) for step, samples in steps.items()}


def assert_same_training(results, expected):
    assert samples_by_step(results) == samples_by_step(expected)
    for result, wanted in zip(results, expected, strict=True):
        assert result["weights"] == pytest.approx(wanted["weights"], abs=1e-5)
        assert all(result[key] == wanted[key] for key in ("step", "lr", "predicted"))


@pytest.fixture(scope="module", params=["lightning", "transformers"])
def plain(request, tmp_path_factory):
    folder, framework = tmp_path_factory.mktemp("plain"), request.param
    return framework, folder, run(framework, folder, callback=None, **without_norm(framework))


@pytest.mark.parametrize("callback", ["new", "released"])
def test_without_a_fault_nothing_changes(plain, callback, tmp_path):
    framework, folder, expected = plain
    train = functools.partial(run, framework, **without_norm(framework))
    assert_same_training(train(tmp_path, callback=callback), expected)
    resumed = train(folder, callback=None, resume=36)
    assert_same_training(train(tmp_path, callback=callback, resume=36), resumed)
    if callback == "new":  # from a checkpoint that lacks the job's position
        assert_same_training(train(folder, callback=callback, resume=36), resumed)


def test_the_trainer_resumes_within_an_epoch(tmp_path):
    train = functools.partial(run, "transformers", save_strategy="steps", save_steps=41)
    for callback in (None, "new"):
        whole = train(tmp_path / str(callback), callback=callback)
        resumed = train(tmp_path / str(callback), resume=41)
        assert samples_by_step(resumed) == {
            step: samples for step, samples in samples_by_step(whole).items() if step >= 41
        }
        assert (resumed[0]["weights"], resumed[0]["lr"]) == (whole[0]["weights"], 60)


@pytest.mark.parametrize("fault", ["restart", "freeze", "death"])
def test_the_training_ends_with_the_data(plain, fault, tmp_path):
    framework, _, expected = plain
    results = run(framework, tmp_path, fault)
    for result in results:
        assert result["step"] == results[0]["step"] > 60  # the others have made up for rank 0
        assert (result["lr"], result["weights"]) == (expected[0]["lr"], results[0]["weights"])
    assert {row for result in results for row in result["predicted"]} == set(range(50))
    for reported, true in (pair for result in results for pair in result.get("validations", ())):
        assert reported == pytest.approx(true, rel=1e-5)
    steps = samples_by_step(results)
    last_epoch = [
        one for step in sorted(steps)[-18 if fault == "death" else -12 :] for one in steps[step]
    ]
    if fault != "death":
        assert results[0]["seen"][-1][0] == max(steps), "rank 0 has not returned"
    assert len(last_epoch) == len(set(map(str, last_epoch))) == 144
    if fault == "death":  # another rank has written this checkpoint, before the last epoch
        step = results[0]["step"] - 18
        resumed = run(framework, tmp_path, resume=step)[0]
        assert (resumed["step"], resumed["lr"]) == (step + 12, expected[0]["lr"])


def test_lightning_refuses_data_that_the_job_cannot_deal(tmp_path):
    with pytest.raises(AssertionError, match="cannot divide the data with limit_train_batches"):
        run("lightning", tmp_path, limit_train_batches=20)


@pytest.mark.parametrize("fault", [None, "restart"])
def test_diloco_with_ddp_within_a_host(plain, fault, tmp_path):
    framework, _, expected = plain
    results = run(framework, tmp_path, fault, callback="diloco")
    assert results[0]["seen"], "rank 0 has not trained since its restart"
    for result in results:
        assert (result["weights"], result["step"]) == (results[0]["weights"], results[0]["step"])
        assert result["lr"] == (180 if framework == "transformers" else expected[0]["lr"])
        assert result["predicted"] == list(range(50))


def test_diloco_stops_early_and_after_a_part_of_an_epoch(tmp_path):
    steps = {"eval_strategy": "steps", "eval_steps": 5, "metric_for_best_model": "loss"}
    train = functools.partial(run, "transformers", callback="diloco")
    early = train(tmp_path / "early", stops_early=True, **steps)
    assert all((one["step"], one["weights"]) == (15, early[0]["weights"]) for one in early)
    part = train(tmp_path / "part", num_train_epochs=1.5)
    assert all((one["lr"], one["weights"]) == (54, part[0]["weights"]) for one in part)
    assert 17 <= part[0]["step"] <= 20


@pytest.mark.parametrize(("callback", "shards"), [("new", 1), ("new", 6), ("diloco", 6)])
def test_the_trainer_reads_a_stream(callback, shards, tmp_path):
    Zygote.get().load("datasets")
    options = {"shards": shards, "max_steps": 18, "save_strategy": "steps", "save_steps": 7}
    results = run("transformers", tmp_path, callback=callback, **options)
    for result in results:
        assert (result["step"], result["lr"], result["weights"]) == (18, 18, results[0]["weights"])
    seen = [str(one) for _, step in sorted(samples_by_step(results).items()) for one in step]
    assert len(set(seen[:144])) == 144
    if callback == "new":
        resumed = samples_by_step(run("transformers", tmp_path, resume=7, **options))
        assert {str(one) for step in range(7, 12) for one in resumed[step]} == set(seen[84:144])
    else:  # the job's own checkpoint holds its end
        again = run("transformers", tmp_path, callback=callback, resume=18, **options)[0]
        assert (again["seen"], again["step"], again["weights"]) == ([], 18, results[0]["weights"])
        assert again["logged"] == results[0]["logged"] == [5, 10, 15]


def test_a_sharded_member_evaluates_the_weights_that_it_saves(tmp_path):
    for pairs in run("shards", tmp_path):
        evaluated, saved = zip(*pairs.values(), strict=True)
        assert list(pairs) == ["7", "14", "16"] and len(set(saved)) == 3
        assert evaluated == pytest.approx(saved, abs=1e-5)


REFUSALS = """
import contextlib, sys, framework_programs
result = []
for framework, options in {!r}:
    try:
        with contextlib.redirect_stdout(sys.stderr):
            getattr(framework_programs, "with_" + framework)({!r}, callback="diloco", **options)
    except ValueError as error:
        result.append(str(error))
"""


def test_diloco_refuses_what_would_go_wrong(tmp_path):
    cases = {
        "load_best_model_at_end": ("transformers", {"load_best_model_at_end": True}),
        "cannot resume from": ("transformers", {"resume": 12}),
        "limit_train_batches": ("lightning", {"limit_train_batches": 3}),
    }
    Zygote.get().load("framework_programs")
    with Cluster(1, environment=ENVIRONMENT | {"LOCAL_WORLD_SIZE": "1"}) as ranks:
        ranks[0].send("collective", source=REFUSALS.format(list(cases.values()), str(tmp_path)))
        (errors,) = results_of([ranks[0].receive(100)])
    assert all(text in error for text, error in zip(cases, errors, strict=True))


def test_diloco_resumes_an_edited_training_only_if_it_is_asked_to(tmp_path):
    train = functools.partial(run, "transformers", tmp_path, callback="diloco", num_train_epochs=1)
    step = train()[0]["step"]
    with pytest.raises(AssertionError, match="does not resume from .* Remove that folder"):
        train(learning_rate=1e-3)
    assert train(learning_rate=1e-3, resume=step)[0]["step"] == step
