"""A validator repeats honest work with random crops, dropout and batch normalization."""

import contextlib
import itertools
import json
import math
import statistics

import pytest
import tiers
import torch
from honest_pay import TARGET, open_pool, train
from pools import SCRIPT

from bench.bed.invited import InvitedJob

pytestmark = pytest.mark.timeout(300)

VARIANTS = {
    "indexed": ({"by_step": True, "ema": "unused"}, {"batch": 4, "accumulate": 3, "workers": 1}),
    "workers": ({"workers": 2}, {}),
    "streamed": ({"data": "streamed"}, {"accumulate": 2}),
    "sharded": ({"data": "sharded"}, {"batch": 4, "accumulate": 2}),
    "sharded with workers": ({"data": "sharded", "workers": 1}, {}),
    "adagrad": ({"optimizer": "Adagrad"}, {}),
    "sgd": ({"optimizer": "SGD"}, {"accumulate": 4}),
}


@pytest.mark.parametrize("variant", tiers.cases(list(VARIANTS), ci=["indexed"]))
def test_a_miner_is_paid_and_its_replays_leave_no_traces(tmp_path, variant):
    of_job, of_miner = VARIANTS[variant]
    with open_pool(tmp_path, scaler=True, samples=2048, options={"every": 20}, **of_job) as pool:
        owner = pool.owner.start(traces=True, seconds=0.03)
        own = dict(of_miner, own_rate=1e40, seconds=0, other_device=True)
        anna = pool.machine("anna", "miner", 0, **own).start()
        ((counted, paid),) = train(pool, anna)
        replays = owner.reports("replay")
        assert paid >= TARGET * counted > 0, replays
        # Only the same batches and rates, and no dropout, give a trial such an agreement.
        (trial,) = [replay for replay in replays if replay["trial"]]
        assert trial["agreement"] > 0.97, replays
        steps = [report["step"] for report in owner.reports("step") if report["counts"]]
        assert steps == list(range(1, len(steps) + 1)), "a replay has advanced job.step"
        generator = torch.Generator()
        for step, traces in enumerate(owner.reports("traces"), 1):
            assert traces["counters"] == [step] * 4
            assert traces["drawn"] == torch.rand((), generator=generator).item()
            assert traces["seed"] == 1


CODINGS = {"int4": {}, "sparse": {"codec": "sparse"}, "orthogonalize": {"orthogonalize": True}}


@pytest.mark.parametrize("coding", tiers.cases(list(CODINGS), ci=["int4"]))
def test_a_miner_continues_from_the_update_that_its_validator_knows(tmp_path, coding):
    options = CODINGS[coding] | {"every": 12, "audit_every": 1}
    with open_pool(tmp_path, samples=2048, shows_weights=True, options=options) as pool:
        owner = pool.owner.start()
        anna = pool.machine("anna", "miner", 0).start()
        ((counted, paid),) = train(pool, anna)
        assert paid == counted > 0 and any(one["carries"] for one in owner.reports("replay"))
        # A step and its replay have the same seed. A trial or a control may also have used it.
        errors = {}
        for own, replayed in itertools.product(anna.reports("weights"), owner.reports("weights")):
            if own["seed"] == replayed["seed"]:
                error = math.dist(own["values"], replayed["values"]) / math.hypot(*own["values"])
                errors[own["seed"]] = min(error, errors.get(own["seed"], math.inf))
        # The validator's float16 copy causes 2e-4, and a replay from another update 6e-4 or more.
        assert statistics.quantiles(errors.values(), n=10)[-1] < 4e-4, sorted(errors.values())


def test_a_miner_is_refused_if_its_batches_cannot_be_repeated(tmp_path):
    with open_pool(tmp_path) as pool:
        pool.owner.start()
        ben = pool.machine("ben", "miner", 0, batch=1).start()
        assert ben.ends() and not ben.reports("step")
        assert "the model has batch normalization. Use a batch size of 8" in ben.said


@pytest.mark.parametrize("data", tiers.cases(["indexed", "sharded"], ci=[]))
def test_a_miner_with_large_batches_gets_smaller_ones_and_is_paid(tmp_path, data):
    with open_pool(tmp_path, data=data) as pool:
        pool.owner.start()
        ben = pool.machine("ben", "miner", 0, batch=32, accumulate=8, seconds=0).start()
        ((counted, paid),) = train(pool, ben)
        replays = pool.owner.reports("replay")
        assert paid >= TARGET * counted > 0, replays
        assert "gets batches of 8 samples instead of 32" in ben.said
        assert max(replay["length"] for replay in replays) <= 15, replays


def test_the_owner_is_refused_at_its_first_step_if_it_accumulates_by_itself(tmp_path):
    with open_pool(tmp_path, accumulate=3, declared=1) as pool:
        owner = pool.owner.start()
        assert owner.ends() and not owner.reports("step")
        assert "loop over job.batches(loader, accumulate=N)" in owner.said


@pytest.mark.nightly
def test_noise_from_the_global_generator_is_paid_if_a_replay_has_the_same_batches(tmp_path):
    with open_pool(tmp_path, noise="cpu", batch=32, samples=16_384) as pool:
        pool.owner.start()
        ben = pool.machine("ben", "miner", 0, batch=2, accumulate=16).start()
        assert ben.ends() and "Use a batch size of 32" in ben.said
        ((counted, paid),) = train(pool, pool.machine("anna", "miner", 0, batch=8).start())
        assert paid == counted > 0


@pytest.mark.nightly
@pytest.mark.parametrize("every", [1, 4])
def test_a_job_that_cannot_repeat_its_steps_is_refused_at_the_first_trial(every, tmp_path):
    with open_pool(tmp_path, noise="private", noise_every=every) as pool:
        owner = pool.owner.start()
        pool.machine("anna", "miner", 0).start()
        assert owner.ends() and "two different gradients at the same weights" in owner.said


@pytest.mark.nightly
def test_a_generator_that_the_script_uses_only_later_fails_no_miner(tmp_path):
    settings = dict(noise="private", noise_from=60, options={"every": 20, "audit_every": 1})
    with open_pool(tmp_path, samples=40_000, **settings) as pool:
        owner = pool.owner.start()
        pool.machine("anna", "miner", 0).start()
        assert owner.ends() and "two different gradients at the same weights" in owner.said
        assert all(replay["passed"] for replay in owner.reports("replay"))


def test_a_job_with_an_ema_as_its_teacher_is_refused_at_the_first_trial(tmp_path):
    with open_pool(tmp_path, ema="teacher") as pool:
        owner = pool.owner.start()
        pool.machine("anna", "miner", 0).start()
        assert owner.ends() and "such as those of an EMA teacher" in owner.said
        assert not owner.reports("replay")


@contextlib.contextmanager
def owner_and_miner(folder, of_owner, of_miner, **shared):
    """A member with the setting "parallel" has two ranks."""
    settings = dict(model="images", data="indexed", samples=40_000, batch=8, accumulate=1)
    settings |= dict(seconds=0.02, hold="", options={"every": 20}) | shared
    flags = {
        host: [json.dumps(dict(settings, **own, seed=host, folder=f"{folder}/host{host}/saved"))]
        for host, own in enumerate((of_owner, of_miner))
    }
    script = [SCRIPT.with_name("paid_member.py")]
    with InvitedJob(None, folder, script, script_flags=flags, env={"PAPILIO_PATIENCE": 20}) as job:
        job.prints_failures = True
        owner = job.found("--slots", 4, "-n", 2 if of_owner.get("parallel") else 1)
        ranks = 2 if of_miner.get("parallel") else 1
        yield owner, job.run(1, "--join", job.invite(1, "--no-slot"), "-n", ranks)


def require_trial_and_audit(owner):
    owner.until(lambda: len(owner.reports("replay")) > 1, "a trial and an audit")
    trial, audit, *_ = owner.reports("replay")
    assert trial["agreement"] >= 0.97 and audit["passed"] and not audit["trial"]


@pytest.mark.nightly
@pytest.mark.parametrize("codec", ["int4", "sparse"])
@pytest.mark.parametrize(
    ("of_validator", "of_miner"), [("fsdp", ""), ("ddp", ""), ("", "fsdp"), ("", "ddp")]
)
def test_members_may_have_different_numbers_of_ranks(tmp_path, of_validator, of_miner, codec):
    members = ({"parallel": of_validator}, {"parallel": of_miner})
    with owner_and_miner(tmp_path, *members, options={"every": 20, "codec": codec}) as (owner, _):
        require_trial_and_audit(owner)


@pytest.mark.nightly
@pytest.mark.parametrize("parallel", ["", "fsdp"])
def test_a_fixed_teacher_is_accepted(tmp_path, parallel):
    members = ({"parallel": parallel}, {})
    with owner_and_miner(tmp_path, *members, ema="fixed teacher") as (owner, _):
        require_trial_and_audit(owner)


LATE_TRIALS = list(itertools.product(["indexed", "sharded"], [0, 1], ["offer", "round"]))


@pytest.mark.parametrize(("data", "rank", "until"), tiers.cases(LATE_TRIALS, ci=LATE_TRIALS[:2]))
def test_the_ranks_of_a_miner_may_get_their_trials_at_different_times(tmp_path, data, rank, until):
    of_miner = {"parallel": "fsdp", "late_rank": rank, "late_until": until}
    if until == "round":  # so that the trial outlasts a round
        of_miner["seconds"] = 0.2
    with owner_and_miner(tmp_path, {}, of_miner, data=data) as (owner, miner):
        require_trial_and_audit(owner)
        assert miner.reports("delayed trial")
