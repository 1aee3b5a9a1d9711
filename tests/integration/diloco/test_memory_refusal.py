"""A member that cannot hold the outer state is refused before it allocates any of it."""

import pytest
from cluster import Cluster

from papilio import _proc
from papilio._diloco.model import footprint

# The parameter has a million million elements, but one value.
SOURCE = """
import torch
import papilio
model = torch.nn.ParameterList([torch.zeros(1).expand(10**12)])
try:
    papilio.DiLoCo(model, torch.optim.SGD(model.parameters()), outer_momentum={momentum})
except MemoryError as error:
    result = str(error)
"""


@pytest.mark.parametrize(("momentum", "figure"), [(None, "16,000.0 GB"), (0, "12,000.0 GB")])
def test_a_model_that_cannot_fit_is_refused_with_the_figure(momentum, figure):
    with Cluster(1) as ranks:
        (message,) = ranks.run(SOURCE.format(momentum=momentum))
    assert "rank 0 cannot train this model with DiLoCo, because it needs" in message
    assert f"at least {figure} of host memory" in message
    assert "Use a host with more memory" in message


def test_the_ranks_of_a_host_count_their_shared_memory_once(monkeypatch):
    needed = footprint.Footprint(shared=12 * 10**9, private=4 * 10**9)
    monkeypatch.setattr(_proc, "memory_with_swap", lambda: (5e9, 30e9))
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    footprint.require_room(needed, 3)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    with pytest.raises(MemoryError, match=r"the 8 ranks of its host need at least 44.0 GB"):
        footprint.require_room(needed, 3)
