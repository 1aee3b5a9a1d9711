"""Jobs with invitations whose founders and volunteers crash, return and are revoked."""

import shutil

import pytest
from cluster import wait_until
from volunteers import Volunteers, steps, trains_with

from bench.bed.internet import Bed
from papilio._membership.invitations import invitation, revocations
from papilio._membership.invitations.folder import JobFolder

LINK = (50, 50, 5)
PATIENCE = 5  # the default
pytestmark = pytest.mark.timeout(300)


def test_a_member_behind_nat_survives_the_crash_of_its_only_partner(tmp_path):
    with Bed([LINK] * 2, nat=[1]) as bed, Volunteers(tmp_path, bed=bed, patience=PATIENCE) as job:
        founder = job.found("--slots", 5)
        anna = job.admit(1, "anna")
        trains_with(anna, 0, 1)
        anna.says("only the host of rank 0 accepts connections")
        founder.crash_rank()
        trains_with(anna, 1)  # rank 1 would lose a tie against a founder that is merely silent
        assert founder.ends() == 2
        founder = job.found("--slots", 5)
        trains_with(founder, 0, 1)
        assert "starts the job again" not in founder.text()
        assert steps(founder)[0] in steps(anna)
        anna.crash_rank()
        founder.says("reported by its host")
        trains_with(founder, 0)
        job.finish(founder)


def test_a_founder_without_members_resumes_from_its_checkpoint(tmp_path):
    with (
        Bed([LINK] * 2, nat=[1]) as bed,
        Volunteers(tmp_path, bed=bed, saves=True, patience=PATIENCE) as job,
    ):
        founder = job.found("--slots", 5)
        anna = job.admit(1, "anna", "--restarts", 1)
        trains_with(anna, 0, 1)
        wait_until(lambda: len(steps(anna)) > 12)
        founder.stop()
        anna.says("will rejoin")
        last = steps(founder)[-1]["step"]
        founder = job.found("--slots", 5)
        trains_with(founder, 0, 1)
        assert "starts the job again" in founder.text() and "restart 1 of 1" in anna.text()
        assert last - 10 <= steps(founder)[0]["step"] <= last + 1
        job.finish(founder)
        assert anna.ends() == 0 and steps(anna)[-1] == steps(founder)[-1]


def test_joining_and_revoking_need_no_founder(tmp_path, monkeypatch):
    with Volunteers(tmp_path, patience=PATIENCE) as job:
        founder = job.found("--slots", 5)
        port = job.port(1)
        for host, name in enumerate(("anna", "ben", "cleo"), 1):
            job.issue(host, name)
        anna = job.join(1, "--listen", port)
        trains_with(anna, 0, 1)
        founder.stop()
        trains_with(anna, 1)
        assert job.papilio(0, "revoke", "cleo").ends() == 0
        assert job.issue(4, "dora").members == [f"127.0.0.1:{port}"]
        ben, cleo = (job.join(host, "--peer", f"localhost:{port}") for host in (2, 3))
        trains_with(ben, 1, 2)
        assert steps(ben)[-1]["group"] == [1, 2]
        assert cleo.ends() == 2 and "has revoked this invitation" in cleo.text()
        job.finish(anna, ben)
    monkeypatch.setenv("PAPILIO_HOME", str(job.home(2)))
    owner = invitation.read(job.invitation(2)).owner
    assert revocations.verify(owner, JobFolder(owner).recall()[1]) == [3]


def test_an_invitation_serves_one_machine(tmp_path):
    with (
        Bed([LINK] * 3, nat=[1, 2]) as bed,
        Volunteers(tmp_path, bed=bed, patience=PATIENCE) as job,
    ):
        founder = job.found("--slots", 5)
        anna = job.admit(1, "anna")
        trains_with(anna, 0, 1)
        same_host = job.join(1)
        other_host = job.join(2, using=job.invitation(1))
        assert same_host.ends() == 69 and "already running" in same_host.text()
        assert other_host.ends() == 2 and "bound to another machine" in other_host.text()
        trains_with(anna, 0, 1)
        shutil.copytree(job.home(1), job.home(2), dirs_exist_ok=True)
        same_key = job.join(2, using=job.invitation(1))
        assert same_key.ends() == 2 and "already using this invitation" in same_key.text()
        anna.stop()
        moved = job.join(2, using=job.invitation(1))
        trains_with(moved, 0, 1)
        job.finish(founder, moved)


def test_the_founder_waits_for_a_host_with_two_ranks(tmp_path):
    with Volunteers(tmp_path, patience=PATIENCE) as job:
        founder = job.found("--slots", 5, "--wait-for", 3, "--allow-pickle")
        anna = job.admit(1, "anna", "--restarts", 1, ranks=2)
        trains_with(founder, 0, 1, 2)
        assert steps(founder)[0]["members"] == steps(founder)[0]["group"] == [0, 1, 2]
        assert "CAN RUN CODE" in anna.text() and "refuses an object" not in anna.text()
        anna.crash_rank()
        anna.says("joined at step")
        trains_with(founder, 0, 1, 2)
        job.finish(founder, anna)


def test_the_doctor_finds_a_closed_port_and_the_rates(tmp_path):
    with (
        Bed([LINK, (5, 20, 5)], nat=[1]) as bed,
        Volunteers(tmp_path, bed=bed, patience=PATIENCE) as job,
    ):
        trains_with(job.found("--slots", 5), 0)
        job.issue(1, "anna")
        doctor = job.papilio(1, "doctor", "--join", job.invitation(1), "--listen", 7000)
        assert doctor.ends() == 1
        assert f"!! members see it as {bed.address(1)} and cannot dial it" in doctor.text()
        up, down = (float(part.split()[-1]) for part in doctor.text().split("Mbit/s")[:2])
        assert 3 < up < 6 and 12 < down < 24
