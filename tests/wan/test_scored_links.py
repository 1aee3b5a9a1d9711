"""The ledger of a job with roles has the bed's rates and delays, also when members change."""

import json
import pathlib

import pytest
from cluster import REPOSITORY

from bench.bed.internet import Bed, Link
from bench.bed.invited import InvitedJob

VALIDATOR = Link(60, 200, 5)
LINKS = [VALIDATOR, VALIDATOR, Link(2, 20, 15), Link(100, 100, 5), Link(20, 50, 45), VALIDATOR]
MINERS, LATE = (2, 3, 4), (4, 5)


@pytest.mark.timeout(600)
def test_links_are_measured_within_a_tenth_and_latecomers_get_the_whole_ledger(tmp_path):
    paths = [tmp_path / f"{host}.ledger" for host in range(len(LINKS))]
    script = [str(pathlib.Path(REPOSITORY, "examples/train_miners.py")), "--steps", "300"]
    roles = {host: ["--role", "miner"] for host in MINERS}
    ledgers = {host: ["--ledger", str(path)] for host, path in enumerate(paths)}
    with Bed(LINKS, nat=[2]) as bed, InvitedJob(bed, tmp_path, script, roles, ledgers) as job:
        job.start(members=4)
        job.wait(paths[0].exists, 120, "the first line")
        for host in LATE:
            job.invite(host)
            job.join(host)
        job.wait(lambda: "step 220:" in job.processes[0].text(), 300, "step 220")
        job.processes[0].kill()
        job.wait(lambda: len(job.ended()) == len(LINKS), 180, "the end")
        assert [job.processes[host].poll() for host in range(1, 6)] == [0] * 5, job.log()
        output = job.as_owner("scores", str(paths[5]), "--json", "--trust", str(job.invitation(2)))
    (whole,) = {path.read_bytes() for path in paths[1:]}
    assert whole.startswith(paths[0].read_bytes()) and whole != paths[0].read_bytes()
    members = json.JSONDecoder().raw_decode(output)[0]["members"]
    rates = [member["bandwidth"] * 8e-6 for member in members]
    round_trips = [member["rtt"] * 1e3 for member in members]
    samples = [member["samples"] for member in members]
    print(f"Mbit/s {rates}, ms {round_trips}, samples {samples}")
    assert rates == pytest.approx([link.up for link in LINKS], rel=0.1)
    delays = [2 * (link.delay_ms + VALIDATOR.delay_ms) for link in LINKS]
    assert round_trips == pytest.approx(delays, rel=0.1)
    assert samples[:4] == pytest.approx([32 * 220] + [32 * 300] * 3, rel=0.02)
    assert all(0 < samples[host] <= 32 * 250 for host in LATE)
