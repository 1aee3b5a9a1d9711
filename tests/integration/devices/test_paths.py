"""The paths of device tensors on the simulated device, which detects data races."""

from device_paths import require_path
from device_ranks import NAMES, SHORT_LIMITS, OneHost


def test_host_staging():
    with OneHost(3, SHORT_LIMITS) as ranks:
        require_path(ranks, "staging")


def test_gpu_direct():
    with OneHost(3, f"gpu_direct='on', {SHORT_LIMITS}") as ranks:
        require_path(ranks, "gpu_direct")


def test_gpu_direct_uses_the_device_of_the_first_tensor():
    """Rank 1 chooses its device long after rank 0 was ready to send."""
    source = """
assert dev.averaging_device() == -1
x = torch.full((100_000,), rank + 1.0).to(f"{dev.NAME}:{rank}")
if rank == 1: time.sleep(0.3)  # input: a late rank
dist.all_reduce(x)
result = [x.cpu().unique().item(), dev.averaging_device(), papilio.last_report().algorithm]
"""
    with OneHost(2, "gpu_direct='on'") as ranks:
        assert ranks.run(NAMES + source) == [[3, 0, "gpu_direct"], [3, 1, "gpu_direct"]]
