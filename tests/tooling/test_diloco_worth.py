"""`make measure NAME=diloco-worth` turns losses into the right figures, and notices each miss."""

import math

import pytest

from bench.diloco import worth_runs, worth_verdict
from bench.diloco.worth_runs import STEPS, Trial


def loss_after(steps):
    return 5 - 0.3 * math.log(steps)


@pytest.mark.parametrize("steps", [70, 100, 130, 400, 650, 1000])
def test_a_loss_gives_the_steps_of_one_machine(steps):
    alone = {n: loss_after(n) for n in (100, 200, 400, 800)}
    assert worth_runs.steps_alone(loss_after(steps), alone) == pytest.approx(steps)


def test_the_two_nearest_runs_decide():
    assert worth_runs.steps_alone(1.9, {100: 3.0, 400: 2.0, 1600: 1.8}) == pytest.approx(800)


def test_a_machine_that_overfits_is_no_yardstick():
    with pytest.raises(AssertionError, match="does not fall"):
        worth_runs.steps_alone(2.5, {100: 3.0, 200: 2.0, 400: 2.1})


@pytest.mark.parametrize("first", [1 / 64, 1, 4, 16])
def test_the_best_rate_is_inside_of_the_grid(first):
    grid = worth_runs.tune(lambda rate: math.log(rate) ** 2 if rate < 16 else math.nan, first)
    assert min(grid, key=grid.get) == 1
    assert {0.5, 2} <= grid.keys()


def test_the_first_crossing_gives_the_time():
    seconds, losses = [10, 20, 30, 40], [3.0, 2.0, 2.8, 1.9]
    assert worth_runs.seconds_to(2.25, seconds, losses) == 17.5
    assert worth_runs.seconds_to(1.5, seconds, losses) == math.inf


def results(default=(2.5, 4), option=(4, 6), churn=0.95, papilio=25, rival=50):
    """Of pools whose members counted with only 90 % of their steps."""
    worths = {"default": default, "orthogonalize": option, "churn": [churn * n for n in default]}
    made = {}
    for trial in worth_runs.trials("llama"):
        steps = STEPS * (trial.length if trial.method == "alone" else 0.9)
        machines = worths.get(trial.method, (1, 1))[trial.members == 8]
        made[trial.name] = {
            "steps": [steps],
            "losses": [loss_after(machines * steps) + trial.seed],
            "bytes_per_round": 100,
            "noise": [0.7, 0.9],
        }
    race = {"seconds": {"papilio": papilio, "plain": rival}, "rival": "plain"}
    return made | dict.fromkeys(worth_runs.RACES, race | {"runs": {"plain": {"seconds": [60]}}})


def test_worth_uses_the_steps_that_counted_and_the_machine_with_the_same_seed():
    assert worth_runs.worth(Trial("llama", "default", 8, seed=1), results()) == pytest.approx(4)


@pytest.mark.parametrize(
    "change, missed",
    [
        ({}, None),
        ({"default": (1.9, 4)}, ("default options", [False, True])),
        ({"option": (4, 4.7)}, ("orthogonalize", [True, False])),
        ({"churn": 0.84}, ("newcomers", [False])),
        ({"papilio": 28}, ("torchft", [False])),
        ({"papilio": math.inf}, ("torchft", [False])),
        ({"papilio": 40, "rival": math.inf}, ("torchft", [False])),
    ],
)
def test_a_miss_shows_in_its_row_only(change, missed):
    rows = [row for row in worth_verdict.judge(results(**change)) if "missed" in row.cells[-1]]
    assert len(rows) == bool(missed)
    for row in rows:
        assert missed[0] in row.name and row.met == missed[1]


def test_the_share_of_noise_is_compared_with_the_next_size():
    assert worth_verdict.doublings("llama", results())[1] == ["4", "2.50", "80%", "67%", "60%"]
