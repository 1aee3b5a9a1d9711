"""The doctor accepts a training only if the kill and the return have happened, and did no harm."""

import pytest

from papilio.doctor.gpu_training import Step, problem_of


def healthy():
    """Rank 2 dies in step 4, and trains again from step 8 on."""
    errors = [(0, 0.3, 0)] * 4 + [(0.2, 0.2, 0)] + [(0.3, 0, 0)] * 3 + [(0, 0.3, 0)] * 4
    steps = [Step(n, 5 - n / 10, *error, True, 100 + n) for n, error in enumerate(errors)]
    return {"0": list(steps), "1": list(steps), "2": steps[:4], "2-returned": steps[8:]}


def test_a_healthy_run_passes():
    assert problem_of(healthy(), 3) is None


@pytest.mark.parametrize(
    ("names", "numbers", "changes", "problem"),
    [
        ("1", [4], {"error_of_either": 0.02}, "step 4 on rank 1 is off by 2.0%"),
        ("1", [9], {"error_of_either": float("nan")}, "step 9 on rank 1 is off by nan"),
        ("2-returned", [9], {"weights": 7}, "ranks 0 and 2 differ after step 9"),
        ("2", [0, 1], {"is_on_route": False}, "staged before the kill"),
        ("2-returned", [8, 9], {"is_on_route": False}, "staged after the return"),
        ("0 1", [6], {"weights": 105}, "has not changed the weights"),
        ("2-returned", [10], {"error_of_all": 0.4}, "has left out a gradient"),
        ("0", [6], {"error_of_survivors": 0.1}, "have not averaged the survivors'"),
        ("0", [11], {"loss": 6.0}, "the loss has not fallen"),
    ],
)
def test_a_wrong_step_fails(names, numbers, changes, problem):
    histories = healthy()
    for name in names.split():
        steps = histories[name]
        steps[:] = [one._replace(**changes) if one.number in numbers else one for one in steps]
    assert problem in problem_of(histories, 3)


def test_missing_steps_fail():
    assert "no step after the return" in problem_of(healthy() | {"2-returned": []}, 3)
    assert "rank 1 has lost a step" in problem_of(healthy() | {"1": healthy()["1"][1:]}, 3)
    assert problem_of({}, 3) == "rank 2 had no step before the kill"
