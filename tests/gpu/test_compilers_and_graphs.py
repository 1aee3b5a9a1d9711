"""Inductor, CUDA graphs and cuDNN train as one process does, beside Papilio's NCCL."""

import gpu_features
import pytest
from device_ranks import OnGpus

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def ranks():
    with OnGpus(2) as made:
        made.reach("host_backend")
        yield made


def test_cudnn(ranks):
    ranks.apply(gpu_features.convolutions, True)
    ranks.apply(gpu_features.synchronized_batch_norm)


def test_compiled_ddp(ranks):
    ranks.apply(gpu_features.compiled_ddp, "inductor", timeout=240)


@pytest.mark.parametrize("mode", ["default", "reduce-overhead"])
def test_a_collective_in_a_compiled_function(ranks, mode):
    ranks.apply(gpu_features.compiled_collective, {"mode": mode}, timeout=240)


@pytest.mark.parametrize("name", ["ddp_around_compiled_graphs", "ddp_around_graphed_module"])
def test_cuda_graphs_inside_ddp(ranks, name):
    ranks.apply(getattr(gpu_features, name), timeout=240)


def test_a_captured_collective_is_refused(ranks):
    assert all("CUDA graph" in error for error in ranks.apply(gpu_features.captured_collective))


def test_a_forwarded_collective_can_be_captured(ranks):
    ranks.apply(gpu_features.replayed_reduce_scatter)
