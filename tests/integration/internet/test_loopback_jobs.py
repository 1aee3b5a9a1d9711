"""A job that announces a loopback address opens no port to other hosts."""

import os
import subprocess

import pytest
from volunteers import Volunteers, own_job, trains_with

from bench.bed.ports import reserved_port
from bench.bed.processes import children
from papilio._internet import visit
from papilio._membership.invitations import addresses

pytestmark = pytest.mark.timeout(300)

UNSET = {"PAPILIO_INTERFACE": ""}  # the other tests keep their hosts on loopback with it


def listening(*pids):
    """Returns the hosts on which these processes listen, by TCP or UDP."""
    lines = subprocess.check_output(["ss", "-Hltunp"], text=True).splitlines()
    own = (line for line in lines if any(f"pid={pid}," in line for pid in pids))
    return [line.split()[4].rpartition(":")[0] for line in own]


def ports_of(launcher):
    return listening(launcher.pid, *children(launcher.pid))


@pytest.mark.parametrize(
    "name, host",
    [("localhost", "127.0.0.1"), pytest.param("127.0.0.2", "127.0.0.2", marks=pytest.mark.nightly)],
)
def test_the_founder_and_its_members_listen_on_loopback(tmp_path, name, host):
    with Volunteers(tmp_path) as job:
        founder = job.found("--slots", 3, "--announce", name, env=UNSET)
        anna = job.admit(1, "anna", role="miner", env=UNSET)
        trains_with(anna, 0, 1)
        assert ports_of(founder) == ports_of(anna) == [host]


def test_an_open_job_takes_applications_on_loopback(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("import signal\nsignal.pause()\n")
    with Volunteers(tmp_path, ["train.py"]) as job:
        founder = job.found("--open", "--announce", "localhost", env=UNSET)
        founder.says("Volunteers join with")
        assert ports_of(founder) == ["127.0.0.1"]


def test_commands_that_visit_such_a_job_listen_on_loopback(tmp_path, monkeypatch):
    monkeypatch.setenv("PAPILIO_HOME", str(tmp_path))
    monkeypatch.delenv("PAPILIO_INTERFACE", raising=False)
    job, before = own_job(reserved_port()), listening(os.getpid())
    invited = job.invite("anna", 1, "miner")
    for visitor in (visit.visit(invited), visit._visit_as_owner(job, ())):
        with visitor:
            assert sorted(listening(os.getpid())) == sorted([*before, "127.0.0.1"])


@pytest.mark.quick
def test_only_loopback_addresses_confine_a_host():
    for listed, host in [
        (["LocalHost.:1", "localhost:3"], "127.0.0.1"),
        (["[0:0::1]:1"], "::1"),
        (["localhost:1", "192.168.0.2:1"], ""),
        (["localhost.example.org:1"], ""),
        ([], ""),
    ]:
        assert addresses.loopback_host(listed) == host
