"""In a job with invitations, no sampler gives a share of the data to an empty slot."""

import paths  # noqa: F401 - it makes `bench` importable
import pytest
import sampling_member

from bench.bed.invited import OWNER, InvitedJob


@pytest.mark.timeout(300)
@pytest.mark.parametrize("slots", [4, pytest.param(2, marks=pytest.mark.nightly)])
def test_a_loader_covers_all_data_or_is_refused(slots, tmp_path):
    with InvitedJob(
        None, tmp_path, [sampling_member.__file__], env={"PAPILIO_PATIENCE": 60}
    ) as job:
        job.prints_failures = True
        invitations = {OWNER: job.create(slots), 1: job.issue(1, "anna", role="validator")}
        members = [job.run_rank(host, one, wait_for=2) for host, one in invitations.items()]
        assert [one.ends() for one in members] == [0, 0]
        first, second = (one.reports("read")[0] for one in members)
    assert len(first["first"]) == 2
    for name in ["live", "dealt"] + ["plain", "one batch"] * (slots == 2):
        assert sorted(first[name] + second[name]) == sampling_member.SAMPLES
    for name in ["plain", "one batch"] * (slots > 2):
        assert "rank 0 refuses" in first[name] and "job.batches(loader)" in first[name]
        assert "among 4 slots, because 2 of them are empty" in second[name]
