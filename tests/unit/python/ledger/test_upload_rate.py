"""The rate of a link follows from its byte counts, although TCP holds bytes back after a loss."""

import pytest

from papilio._ledger.bandwidth import rate_of

pytestmark = pytest.mark.quick

RATE = 125_000  # bytes per second
SEGMENT = 1448


def samples(stalls, delay=0.0):
    """The link never pauses, but nothing is delivered between the two times of a stall."""
    counts = []
    for index in range(40, 140):
        now = index * 0.02
        delivered_until = next((begin for begin, end in stalls if begin <= now < end), now)
        segments = int(RATE * (delivered_until - delay) / SEGMENT)
        counts.append((now, 10**9 + segments * SEGMENT))
    return counts


@pytest.mark.parametrize(
    "stalls",
    [
        [],
        [(0.6, 1.45)],  # its burst has bytes from before the first sample
        [(1.0, 1.67)],
        [(1.3, 2.3)],
        [(1.95, 3.0)],  # its burst follows the last sample
        [(0.6, 1.25), (1.95, 3.0)],
        [(0.7 + 0.3 * index, 0.9 + 0.3 * index) for index in range(7)],
    ],
    ids=str,
)
@pytest.mark.parametrize("delay", [0.0, 0.4])
def test_stalls_and_a_late_start_do_not_change_the_rate(stalls, delay):
    assert rate_of(samples(stalls, delay)) == pytest.approx(RATE, rel=0.02)


def test_a_silent_member_has_no_rate():
    assert rate_of(samples([(0.5, 3.0)])) == 0
