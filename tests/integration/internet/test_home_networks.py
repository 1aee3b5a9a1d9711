"""Routers, proxies, port mappings and name services as volunteers have them."""

import os
import subprocess
import sys
import types

import pytest
from cluster import REPOSITORY, Cluster
from test_invitations import home, invited  # noqa: F401
from volunteers import own_job

from bench.bed import forked
from papilio import _native, run
from papilio._internet import monitor
from papilio._internet.dialer import Outcome
from papilio._internet.directory import Directory
from papilio._launch.arguments import parse
from papilio._launch.invited import InvitedJob
from papilio.bench import hosts

pytestmark = pytest.mark.timeout(180)


def test_each_rank_announces_the_port_that_is_mapped_to_it(monkeypatch):
    mapped = ["203.0.113.7:41022", "203.0.113.7:40517"]
    flags = ["--join=x", "--listen=29600", *(f"--announce={one}" for one in mapped), "-m", "this"]
    native = _native.load()
    settings = native.Settings()
    settings.listen, settings.announce = "29600", parse(flags)[0].announce
    for rank, expected in enumerate(mapped):
        monkeypatch.setenv("LOCAL_RANK", str(rank))
        assert native.reach(settings, "")[0] == expected
    monkeypatch.setenv("LOCAL_RANK", "2")
    with pytest.raises(ValueError, match="one address for each local rank"):
        native.reach(settings, "")


def test_too_few_announced_addresses_start_nothing(capsys):
    own_job()
    invited("anna", "--ranks=3")
    flags = ["--join=anna.invite", "--announce=127.0.0.1:41022", "--announce=127.0.0.1:40517"]
    assert run.main([*flags, "-m", "this"]) == run.EXIT_CANNOT_START
    assert "names 2 addresses for 3 ranks" in capsys.readouterr().err


def test_the_founders_private_address_is_the_last_resort(monkeypatch):
    """Nothing is dialled here."""
    monkeypatch.setattr(_native.load(), "reach", lambda *_: ("", ["192.168.7.2", "127.0.0.1"], ""))
    with InvitedJob(parse(["--start", "--announce=home.example.org", "-m", "this"])[0]) as job:
        job.join(0)
    public, private = "home.example.org:29600", "192.168.7.2:29600"
    outcomes = {}
    directory = Directory.__new__(Directory)
    directory.invitation, directory._extra = invited("laptop"), []
    directory.dialer = types.SimpleNamespace(outcomes=outcomes.copy)
    assert directory._given == [public]
    outcomes[public] = Outcome(why="timed out")
    assert directory._given == [public, private]
    outcomes[public] = Outcome(record="the founder")
    assert directory._given == [public]


def caller(serial, observed, own="192.168.7.2"):
    link = {"state": "up", "serial": serial, "observed": observed, "address": ""}
    return link | {"addresses": [f"{own}:4000"] if own == observed else []}


@pytest.mark.parametrize(
    ("links", "proxy"),
    [
        ([caller(1, "172.17.0.1"), caller(2, "172.17.0.1")], "172.17.0.1"),
        ([caller(1, "127.0.0.1"), caller(2, "127.0.0.1")], "127.0.0.1"),
        ([caller(1, "172.17.0.1"), caller(1, "172.17.0.1")], None),
        ([caller(1, "172.17.0.1"), caller(2, "203.0.113.7")], None),
        ([caller(1, "203.0.113.7"), caller(2, "203.0.113.7")], None),
        ([caller(1, "192.168.7.2"), caller(2, "192.168.7.2")], None),
    ],
)
def test_a_proxy_shows_in_the_callers_addresses(links, proxy):
    assert monitor._proxy_address(links, 0) == proxy


GUARDED = """
import inspect, pytest
from papilio import _torch_compat
def refuse(): raise PermissionError
_torch_compat.before_pickling(refuse)
from torch.distributed.optim import ZeroRedundancyOptimizer
zero = ZeroRedundancyOptimizer(torch.nn.Linear(2, 2).parameters(), torch.optim.SGD, lr=1)
with pytest.raises(PermissionError):
    zero.consolidate_state_dict()
with pytest.raises(PermissionError):
    dist.all_gather_object([None, None], rank)
result = [0, 1]
if "weights_only" in inspect.signature(dist.all_gather_object).parameters:
    result = [None, None]
    dist.all_gather_object(result, rank, weights_only=True)
"""


def test_the_pickle_guard_covers_zero_and_lets_safe_objects_pass():
    with Cluster(2) as ranks:
        assert ranks.run(GUARDED) == [[0, 1]] * 2


ISOLATE = """
import subprocess, sys
from papilio.bench import hosts
hosts.system_call("unshare", hosts._CLONE_NEWNET | hosts._CLONE_NEWNS)
subprocess.run(["sh", "-ec", sys.argv[1]], check=True)
"""


@pytest.fixture(params=[] if hosts.unavailable() else ["own network"])
def isolated():
    """Starts a Python program after shell commands, in network and mount namespaces of its own."""

    def start(commands, program):
        shell = f"mount --make-rprivate /; ip link set lo up; {commands}"
        return forked.Popen(
            [sys.executable, "-c", ISOLATE + program, shell],
            env={name: text for name, text in os.environ.items() if "INTERFACE" not in name},
            cwd=REPOSITORY,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    return start


PRIVACY_ADDRESSES = """ip link add eth0 type veth peer name router
for name in use_tempaddr=2 accept_dad=0; do echo ${name#*=} >/proc/sys/net/ipv6/conf/eth0/${name%=*}; done
ip link set eth0 up; ip link set router up
ip addr add 192.168.7.2/24 dev eth0; ip route add default dev eth0
ip addr add 2001:db8:1::5/64 dev eth0 mngtmpaddr; ip addr add fd00::5/64 dev eth0"""  # noqa: E501
ADDRESSES = """
import subprocess
from papilio import _native
assert b"2001:db8:1:" in subprocess.check_output("ip -6 addr show temporary".split())
print(*_native.load().reach(_native.load().Settings(), "")[1])
"""


def test_a_host_with_privacy_addresses_announces_its_stable_one(isolated):
    said = isolated(PRIVACY_ADDRESSES, ADDRESSES).communicate(timeout=60)[0]
    assert said == "192.168.7.2 2001:db8:1::5 fd00::5 127.0.0.1\n"


ANNOUNCES_A_NAME = """
import torch.distributed as dist, papilio
options = papilio.Options(listen="29600", announce="home.example.org")
dist.init_process_group("papilio", store=dist.HashStore(), rank=0, world_size=1, pg_options=options)
print("started")
"""


def test_a_rank_waits_for_the_name_service(isolated, tmp_path):
    files = {
        "resolv.conf": "nameserver 127.0.0.1",
        "nsswitch.conf": "hosts: files dns",
        "hosts": "",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text + "\n")
    mounts = "; ".join(f"mount --bind {tmp_path}/{name} /etc/{name}" for name in files)
    with isolated(mounts, ANNOUNCES_A_NAME) as rank:
        assert any("the name service does not answer" in line for line in rank.stdout)
        (tmp_path / "hosts").write_text("127.0.0.1 home.example.org\n")
        assert "started" in rank.stdout.read()
