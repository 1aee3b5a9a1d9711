"""An invitation serves only the first key that uses it. All members are real processes."""

import signal

import pytest
from volunteers import Volunteers, trains_with

from papilio import invite, unbind
from papilio._backend.runtime._status import EXIT_REFUSED
from papilio._internet.directory import BINDINGS, CALL_TIMEOUT, wait_for
from papilio._internet.visit import visit
from papilio._membership.invitations import bindings, invitation
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.links import mail
from papilio.doctor.__main__ import main as doctor

pytestmark = pytest.mark.timeout(300)

BOUND = "this invitation is bound to another machine"
FOUNDER, ANNA, BEN, COPY = range(4)


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.setenv("PAPILIO_INTERFACE", "127.0.0.1")
    with Volunteers(tmp_path) as job:
        yield job
        print(job.transcript())


def folder(job, host):
    with job.at_home(host):
        return JobFolder(invitation.read(job.invitation(ANNA)).owner)


def is_refused(command):
    return command.ends() == 2 and BOUND in command.text() and "papilio unbind" in command.text()


def test_a_check_binds_nothing_and_a_miner_locks_nobody_out(job, capsys):
    founder = job.run_rank(FOUNDER, job.create(4))
    anna, ben = job.issue(ANNA, "anna", role="miner"), job.issue(BEN, "ben", role="miner")
    trains_with(founder, 0)
    with job.at_home(COPY), visit(anna) as directory:
        assert wait_for(directory.ranks, CALL_TIMEOUT)
    with job.at_home(BEN), visit(ben) as directory:
        assert wait_for(directory.ranks, CALL_TIMEOUT)
        (record,) = directory.ranks()
        lie = bindings.encode([bindings.used({}, anna.serial, "b" * 64, 1.0)])
        with pytest.raises(mail.Refused, match="only a validator"):
            directory.mail.call(record, BINDINGS, lie, CALL_TIMEOUT)

    trains_with(job.run_rank(ANNA, anna), 0, 1)
    # Ben's message was more than a check, so it has bound his invitation.
    founder.until(lambda: folder(job, FOUNDER).bindings().keys() == {1, 2}, "both bindings")
    with job.at_home(COPY):
        assert doctor(["--join", str(job.invitation(ANNA))]) == 1
    assert BOUND in capsys.readouterr().out
    with job.at_home(FOUNDER):
        assert invite.main(["--list"]) == 0
    assert "anna  (bound)" in capsys.readouterr().out


@pytest.mark.nightly
def test_a_copy_is_refused_by_every_member_and_after_restarts_until_the_owner_unbinds(job):
    founder = job.found("--slots", 5)
    anna = job.admit(ANNA, "anna", "--restarts", 1, ranks=2, role="miner")
    trains_with(founder, 0, 1, 2)
    anna.crash_rank()
    anna.says("has rejoined")
    anna.stop(signal.SIGINT)
    trains_with(founder, 0)
    assert is_refused(job.join(COPY, "-n", 1, using=job.invitation(ANNA)))

    # Ben has never met Anna, and is then the only member.
    ben = job.admit(BEN, "ben", "--listen", job.port(BEN))
    trains_with(ben, 0, 3)
    ben.until(lambda: 1 in folder(job, BEN).bindings(), "Anna's binding")
    founder.stop(signal.SIGINT)
    peer = ("--peer", f"127.0.0.1:{job.port(BEN)}")
    copy = job.join(COPY, "-n", 1, *peer, using=job.invitation(ANNA))
    assert is_refused(copy) and f"{job.port(BEN)} refuses it" in copy.text()
    ben.stop()

    founder = job.found("--slots", 5, "--wait-for", 1)
    assert is_refused(job.join(COPY, "-n", 1, using=job.invitation(ANNA)))
    anna = job.join(ANNA, "-n", 1)
    trains_with(anna, 0, 1)
    anna.stop(signal.SIGINT)
    with job.at_home(FOUNDER):
        assert unbind.main(["anna"]) == 0
    moved = job.join(COPY, "-n", 1, using=job.invitation(ANNA))
    trains_with(moved, 0, 1)
    assert is_refused(job.join(ANNA, "-n", 1))
    job.finish(founder, moved)


@pytest.mark.nightly
def test_a_member_exits_when_an_earlier_use_elsewhere_becomes_known(job):
    founder = job.run_rank(FOUNDER, job.create(4))
    invited, ben = job.issue(ANNA, "anna", role="miner"), job.issue(BEN, "ben")
    copy = job.run_rank(COPY, invited)
    trains_with(copy, 0, 1)
    with job.at_home(BEN), visit(ben) as directory:
        assert wait_for(directory.ranks, CALL_TIMEOUT)
        (record,) = (one for one, heard in directory.ranks().items() if heard.rank == 0)
        earlier = bindings.encode([bindings.used({}, invited.serial, "a" * 64, 1.0)])
        directory.mail.call(record, BINDINGS, earlier, CALL_TIMEOUT)
    assert copy.ends() == EXIT_REFUSED and f"exits: {BOUND}" in copy.text()
    trains_with(founder, 0)
    job.finish(founder)
