"""Two members behind NAT keep training when the member that forwards between them fails."""

import signal

import pytest

from bench.bed.internet import Bed, Link
from bench.bed.job import Job

BUFFER_BYTES = 4 * 4096
PATIENCE = 5


def forwarded_per_step(job, host):
    before, *_, after = (s["link"].get("forwarded_bytes", 0) for s in job.steps(host)[-5:])
    return (after - before) / 4


@pytest.mark.timeout(180)
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_ddp_with_buffers_survives_its_forwarder(fault):
    # Rank 0 broadcasts the buffers and decides on evictions, and rank 1 cannot reach it directly.
    with Bed([Link(100, 100, 10)] * 4, nat=[0, 1]) as bed:
        job = Job(bed, mib=1, buffers=True)
        assert job.reach(8, members=4)[-1]["lanes"][1:] == ["tls relayed", "tls", "tls"]
        other, forwarder = sorted((2, 3), key=lambda host: forwarded_per_step(job, host))
        assert BUFFER_BYTES / 2 < forwarded_per_step(job, forwarder) < 2**17, (
            "buffers, no gradients"
        )

        job.processes[forwarder].kill(fault)
        steps = job.reach(8, members=3, host=1)
        assert forwarded_per_step(job, other) > BUFFER_BYTES / 2
        assert max(step["took"] for step in steps) < 2 * PATIENCE, job.log()
        assert len({step["buffers"] for step in steps}) == len(steps)
        for host in (0, 1, other):
            assert job.steps(host)[-1]["states"] == 0, f"rank {host} was evicted\n{job.log()}"

        if fault == signal.SIGSTOP:
            job.processes[forwarder].kill(signal.SIGCONT)
            job.reach(4, members=4, host=forwarder)
        job.verify()
        assert job.ended() == ([forwarder] if fault == signal.SIGKILL else []), job.log()
