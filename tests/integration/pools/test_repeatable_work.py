"""A validator repeats honest work with random crops, dropout and batch normalization."""

import pytest
import tiers
import torch
from honest_pay import TARGET, open_pool, train

pytestmark = pytest.mark.timeout(300)

VARIANTS = {
    "indexed": ({}, {"batch": 4, "accumulate": 3, "workers": 1}),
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
        anna = pool.machine("anna", "miner", 0, own_rate=1e40, seconds=0, **of_miner).start()
        ((counted, paid),) = train(pool, anna)
        replays = owner.reports("replay")
        assert paid >= TARGET * counted > 0, replays
        # Only the same random numbers, batches and rates let a trial pass without further runs.
        assert [replay["runs"] for replay in replays if replay["trial"]] == [1], replays
        generator = torch.Generator()
        for step, traces in enumerate(owner.reports("traces"), 1):
            assert traces["counters"] == [step] * 4
            assert traces["drawn"] == torch.rand((), generator=generator).item()
            assert traces["seed"] == 1


def test_a_miner_is_refused_if_its_batches_cannot_be_repeated(tmp_path):
    with open_pool(tmp_path) as pool:
        pool.owner.start()
        ben = pool.machine("ben", "miner", 0, batch=32).start()
        assert ben.ends() and not ben.reports("step")
        assert "the model has batch normalization. Use a batch size of 8" in ben.said
