"""The kernels on the GPU of this machine: the bits of the host, near the rate of its memory."""

import pytest


@pytest.mark.timeout(1800)
def test_device_tests_pass(report):
    assert report["tests_passed"]


@pytest.mark.timeout(1800)
def test_kernels_move_bytes_at_the_memorys_rate(report):
    """The kernels use a part of the GPU. A tenth of a copy's rate still exceeds any network card's,
    and is far above what a kernel with a mistake reaches."""
    for device in report["kernels"]["devices"]:
        on_device = [row for row in device["kernels"] if row["memory"] == "device"]
        slow = [row for row in on_device if row["of_copy"] < 0.1]
        assert on_device and not slow, (device["name"], slow)
