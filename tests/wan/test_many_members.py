"""Sixteen members, twelve of them behind NAT, so that four members forward 66 links."""

from bench.bed.internet import Bed, Link
from bench.bed.job import Job


def test_they_start_and_survive_the_death_of_a_forwarder():
    with Bed([Link(100, 100, 10)] * 16, nat=range(4, 16)) as bed:
        job = Job(bed, mib=0.25)
        assert (
            job.reach(5, members=16, host=15, seconds=90)[-1]["lanes"][4:15] == ["tls relayed"] * 11
        )
        assert job.steps(1)[-1]["link"]["forwarded_bytes"] > 0
        job.processes[1].kill()
        job.reach(5, members=15, host=15)
        job.verify()
        assert job.ended() == [1]
        assert min(step["counted"] for step in job.steps(None)) == 15
        assert not any(step["states"] for step in job.steps(None))
