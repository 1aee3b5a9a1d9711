"""Jobs with invitations whose founders and volunteers crash, return and are revoked."""

import pytest
from cluster import free_port, wait_until
from volunteers import Volunteers

from bench.bed.internet import Bed
from papilio._invitations import invitation, revocations
from papilio._invitations.folder import JobFolder

LINK = (50, 50, 5)
pytestmark = pytest.mark.timeout(300)


def test_a_member_behind_nat_survives_the_crash_of_its_only_partner(tmp_path):
    with Bed([LINK] * 2, nat=[1]) as bed, Volunteers(tmp_path, bed) as job:
        founder = job.start()
        anna = job.join(1, job.invite("anna"))
        anna.trains_with(0, 1)
        anna.says("only the host of rank 0 accepts connections")
        founder.crash_rank()
        anna.trains_with(1)  # rank 1 would lose a tie against a founder that is merely silent
        assert founder.status() == 2
        founder = job.start()
        founder.trains_with(0, 1)
        assert "starts the job again" not in founder.text
        assert founder.steps()[0] in anna.steps()
        anna.crash_rank()
        founder.says("reported by its host")
        founder.trains_with(0)
        job.finish(founder)


def test_a_founder_without_members_resumes_from_its_checkpoint(tmp_path):
    with Bed([LINK] * 2, nat=[1]) as bed, Volunteers(tmp_path, bed) as job:
        founder = job.start(saves=True)
        anna = job.join(1, job.invite("anna"), "--restarts", 1, saves=True)
        anna.trains_with(0, 1)
        wait_until(lambda: len(anna.steps()) > 12)
        founder.kill()
        anna.says("will rejoin")
        last = founder.steps()[-1]["step"]
        founder = job.start(saves=True)
        founder.trains_with(0, 1)
        assert "starts the job again" in founder.text and "restart 1 of 1" in anna.text
        assert last - 10 <= founder.steps()[0]["step"] <= last + 1
        job.finish(founder)
        assert anna.status() == 0 and anna.steps()[-1] == founder.steps()[-1]


def test_joining_and_revoking_need_no_founder(tmp_path, monkeypatch):
    with Volunteers(tmp_path) as job:
        founder, port = job.start(), free_port()
        files = {name: job.invite(name) for name in ("anna", "ben", "cleo")}
        anna = job.join(1, files["anna"], "--listen", port)
        anna.trains_with(0, 1)
        founder.kill()
        anna.trains_with(1)
        assert job.command(0, "revoke", "cleo").status() == 0
        assert invitation.read(job.invite("dora")).members == [f"127.0.0.1:{port}"]
        ben, cleo = (
            job.join(host, files[name], "--peer", f"localhost:{port}")
            for host, name in ((2, "ben"), (3, "cleo"))
        )
        ben.trains_with(1, 2)
        assert ben.steps()[-1]["group"] == [1, 2]
        assert cleo.status() == 2 and "has revoked this invitation" in cleo.text
        job.finish(anna, ben)
    monkeypatch.setenv("PAPILIO_HOME", str(tmp_path / "2"))
    owner = invitation.read(files["ben"]).owner
    assert revocations.verify(owner, JobFolder(owner).recall()[1]) == [3]


def test_an_invitation_serves_one_machine_at_a_time(tmp_path):
    with Bed([LINK] * 3, nat=[1, 2]) as bed, Volunteers(tmp_path, bed) as job:
        founder = job.start()
        anna = job.join(1, file := job.invite("anna"))
        anna.trains_with(0, 1)
        same_host, other_host = job.join(1, file), job.join(2, file)
        assert same_host.status() == 69 and "already running" in same_host.text
        assert other_host.status() == 2 and "already using this invitation" in other_host.text
        anna.trains_with(0, 1)
        anna.kill()
        moved = job.join(2, file)
        moved.trains_with(0, 1)
        job.finish(founder, moved)


def test_the_founder_waits_for_a_host_with_two_ranks(tmp_path):
    with Volunteers(tmp_path) as job:
        founder = job.start("--wait-for", 3, "--allow-pickle")
        anna = job.join(1, job.invite("anna", ranks=2), "--restarts", 1)
        founder.trains_with(0, 1, 2)
        assert founder.steps()[0]["members"] == founder.steps()[0]["group"] == [0, 1, 2]
        assert "CAN RUN CODE" in anna.text and "refuses an object" not in anna.text
        anna.crash_rank()
        anna.says("joined at step")
        founder.trains_with(0, 1, 2)
        job.finish(founder, anna)


def test_the_doctor_finds_a_closed_port_and_the_rates(tmp_path):
    with Bed([LINK, (5, 20, 5)], nat=[1]) as bed, Volunteers(tmp_path, bed) as job:
        job.start().trains_with(0)
        doctor = job.command(1, "doctor", "--join", job.invite("anna"), "--listen", 7000)
        assert doctor.status() == 1
        assert f"!! members see it as {bed.address(1)} and cannot dial it" in doctor.text
        up, down = (float(part.split()[-1]) for part in doctor.text.split("Mbit/s")[:2])
        assert 3 < up < 6 and 12 < down < 24
