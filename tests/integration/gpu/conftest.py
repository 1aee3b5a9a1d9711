"""These tests run on the stand-in for CUDA. `make gpu-check` runs them on hardware, except for
those with the marker `stand_in`."""

import pytest
from gpu_ranks import HOST_COUNTS, emulated, preload


@pytest.fixture(autouse=True)
def _scripts():
    preload("scripts")


@pytest.fixture(params=HOST_COUNTS, ids=lambda count: f"{count}_hosts")
def net(request):
    with emulated(request.param) as made:
        yield made


@pytest.fixture(params=HOST_COUNTS[1:], ids=["2_hosts"][: len(HOST_COUNTS) - 1])
def two_hosts(request):
    with emulated(request.param) as made:
        yield made
