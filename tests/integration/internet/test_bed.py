"""A short training on the emulated internet, and the yardstick of its measurements. Needs root."""

import zlib

import pytest
import torch

from bench.bed.internet import Bed, Link
from bench.bed.job import Job
from bench.wan import rank
from bench.wan.rows import ROWS


@pytest.mark.timeout(300)
def test_two_members_behind_nat_lose_no_gradient_in_a_reset():
    with Bed([Link(100, 100, 5)] * 4, nat=[2, 3]) as bed:
        job = Job(bed, {"PAPILIO_PATIENCE": "60"}, mib=1, compute=0, buffers=True)
        before = job.reach(3, members=4, host=3)[-1]
        assert before["lanes"][:3] == ["tls", "tls", "tls relayed"]
        bed.reset_connections(3)
        last = job.reach(5, members=4, host=3)[-1]["step"]
        resumed = before["link"].get("resumed", 0) + 3
        job.wait(lambda: job.steps(3)[-1]["link"]["resumed"] >= resumed, 60, "three resumed links")
        job.wait(lambda: all(len(job.steps(k)) >= last for k in range(4)), 60, f"step {last}")
        job.verify()
    weights, expected = torch.zeros(rank.FLOATS_PER_MIB), []
    for step in range(last):
        weights -= rank.LEARNING_RATE * rank.pattern(step, len(weights)) * (1 + 2 + 4 + 8) / 4
        expected.append(zlib.crc32(weights.numpy()))
    for host in range(4):
        assert [step["weights"] for step in job.steps(host)[:last]] == expected


@pytest.mark.parametrize(
    ("row", "mib", "mbit"), [(1, 24, 100), (2, 24, 100), (3, 8, 10), (4, 16, 100), (5, 6, 10)]
)
def test_the_best_time_is_that_of_the_busiest_link(row, mib, mbit):
    frames = mib * 2**20 / 1448
    assert ROWS[row].best_seconds() == pytest.approx(frames * 1538 * 8 / (mbit * 1e6))


@pytest.mark.parametrize("error", [0.25, float("nan")])
def test_ranks_notice_a_single_wrong_element(error):
    values = rank.pattern(0, rank.FLOATS_PER_MIB)
    mean = (values + 4 * values) / 2
    assert rank.is_mean(mean, values, [0, 2])
    mean[-1] += error
    assert not rank.is_mean(mean, values, [0, 2])
