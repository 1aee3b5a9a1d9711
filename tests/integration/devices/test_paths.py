"""The paths of device tensors on one host. `make gpu-check` runs these tests on GPUs."""

import os

from device_paths import require_path
from device_ranks import NAMES, OneHost


def test_host_staging():
    with OneHost(3) as ranks:
        require_path(ranks, "staging")


def test_host_backend():
    n = min(3, int(os.environ.get("TEST_GPUS", "3")))  # NCCL needs a GPU for each rank
    with OneHost(n, "host_backend=dev.HOST_BACKEND") as ranks:
        require_path(ranks, "host_backend")


def test_gpu_direct():
    with OneHost(3, "gpu_direct='on'") as ranks:
        require_path(ranks, "gpu_direct")


def test_a_gated_stream_is_not_reused():
    """The message that opens the gate follows more all-reduces than there are streams."""
    source = """
xs = [torch.ones(8).to(dev.NAME) for _ in range(40)]
y = torch.zeros(8).to(dev.NAME)
if rank == 0:
    with dev.Stream():
        received = dist.irecv(y, 1)
        received.wait()
gate = dev.hold()
works = [dist.all_reduce(x, async_op=True) for x in xs]
gate.open()
for work in works: work.wait()
result = [sum(x.cpu() for x in xs).unique().item()]
received.wait() if rank == 0 else dist.send(xs[0], 0)
result.append(y.cpu().unique().item())
"""
    with OneHost(2) as ranks:
        assert ranks.run(NAMES + source, timeout=20) == [[80, 2], [80, 0]]


def test_gpu_direct_uses_the_device_of_the_first_tensor():
    """Rank 1 chooses its device long after rank 0 was ready to send."""
    source = """
assert dev.averaging_device() == -1
x = torch.full((100_000,), rank + 1.0).to(f"{dev.NAME}:{rank}")
if rank == 1: threading.Event().wait(0.3)
dist.all_reduce(x)
result = [x.cpu().unique().item(), dev.averaging_device(), papilio.last_report().algorithm]
"""
    with OneHost(2, "gpu_direct='on'") as ranks:
        assert ranks.run(NAMES + source) == [[3, 0, "gpu_direct"], [3, 1, "gpu_direct"]]
