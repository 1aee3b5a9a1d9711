"""These tests run on the stand-in for CUDA. `make gpu-check` runs them on hardware, except for
those with the marker `stand_in`."""

import pytest
import tiers
from gpu_ranks import HOST_COUNTS, emulated, if_emulated, preload
from healthy_ranks import long_patience_and_seed  # noqa: F401 - an automatic fixture


@pytest.fixture(autouse=True)
def _scripts():
    preload("scripts")


@pytest.fixture(params=tiers.cases(HOST_COUNTS, ci=HOST_COUNTS[-1:]), ids="{}_hosts".format)
def net(request):
    """CI takes two hosts where it can emulate them, because that path also uses NCCL on each."""
    with emulated(request.param) as made:
        yield made


@pytest.fixture(params=if_emulated(2), ids="{}_hosts".format)
def two_hosts(request):
    with emulated(request.param) as made:
        yield made
