"""FSDP, tensor parallelism and tracing by torch.compile train as one process does.

tests/gpu has the features that the stand-in lacks.
"""

import gpu_features
import pytest
from device_ranks import OnGpus

pytestmark = pytest.mark.timeout(180)


@pytest.fixture(scope="module")
def ranks():
    with OnGpus(2) as made:
        made.reach("host_backend")
        yield made


@pytest.mark.parametrize("name", ["fsdp1", "fsdp2", "fsdp2_in_bfloat16", "tensor_parallelism"])
def test_a_sharded_model(ranks, name):
    ranks.apply(getattr(gpu_features, name))


def test_convolutions_with_channels_last(ranks):
    ranks.apply(gpu_features.convolutions, False)


def test_traced_ddp_and_collectives(ranks):
    ranks.apply(gpu_features.compiled_ddp, "aot_eager", timeout=120)
    ranks.apply(gpu_features.compiled_collective, {"backend": "aot_eager"})
