"""A replay's copies of the optimizer reuse their memory, and restore every value."""

import pytest
import torch

from papilio._diloco.model.parking import Parking
from papilio._diloco.model.repeatable import OptimizerStates

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("change", ["step", "clear", "resize", "alias"])
def test_an_optimizer_is_restored_whatever_a_replay_has_done_to_it(change):
    parameter = torch.nn.Parameter(torch.ones(5))
    optimizer = torch.optim.Adam([parameter])
    parameter.grad = torch.arange(5.0)
    optimizer.step()
    expected = {key: value.tolist() for key, value in optimizer.state[parameter].items()}
    earlier = Parking()
    OptimizerStates([optimizer], earlier)
    parking = Parking(earlier.copies)
    saved = OptimizerStates([optimizer], parking)
    assert {*map(id, parking.copies)} == {*map(id, earlier.copies)}
    for _ in range(2):
        optimizer.step()
        state = optimizer.state[parameter]
        if change == "clear":
            optimizer.state.clear()
        elif change == "resize":
            state["exp_avg"].data = torch.zeros(7)
        elif change == "alias":
            state["exp_avg"] = state["exp_avg_sq"]
        saved.restore()
        assert {key: x.tolist() for key, x in optimizer.state[parameter].items()} == expected
