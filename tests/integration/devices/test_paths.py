"""The paths of device tensors on the simulated device, which detects data races."""

from device_paths import require_path
from device_ranks import SHORT_LIMITS, OneHost


def test_host_staging():
    with OneHost(3, SHORT_LIMITS) as ranks:
        require_path(ranks, "staging")
