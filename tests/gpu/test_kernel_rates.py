"""The kernels on this machine's GPUs: the bits of the CPU, near the rate of the memory."""

from gpu_ranks import Gpus, visible_gpus

from papilio.bench.gpus import host


def test_kernels_move_bytes_at_the_memorys_rate():
    """The kernels use a part of the GPU. A tenth of a copy's rate still exceeds any network card's,
    and is far above what a kernel with a mistake reaches."""
    for index in range(len(visible_gpus())):
        with Gpus(
            1, init=False, by_rank={0: {"CUDA_VISIBLE_DEVICES": visible_gpus()[index]}}
        ) as one:
            (found,) = one.apply(host.check_kernels, 0, 160)
        assert "error" not in found, found
        on_gpu = [row for row in found["rates"] if row["memory"] == "device"]
        rates = {row["kernel"]: row["bytes_per_second"] for row in on_gpu}
        assert len(rates) > 1 and min(rates.values()) > 0.1 * rates["copy"], rates
