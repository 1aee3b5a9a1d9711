"""Which addresses a job listens on, as `ss` shows them on hosts of our own."""

import re

import pytest
from cluster import wait_until
from test_start import ADDRESS, BY_VARIABLES, net, ranks_at, start  # noqa: F401

from bench.bed.processes import Host, Program
from papilio.bench import hosts

SCRIPT = """
import os, torch, torch.distributed as dist
dist.init_process_group("papilio")
gloo = dist.new_group(backend="gloo")
store = dist.distributed_c10d._get_default_store()._underlying_non_prefix_store
secret = os.environ["PAPILIO_SECRET"].encode()
assert len(secret) >= 32
assert not any(secret in store.get(key) for key in store.list_keys())
for _ in range(100):
    dist.all_reduce(torch.ones(1 << 20))
"""
COMMANDS = {
    "run": ["-m", "papilio.run", "-n", "2", "script.py"],
    "doctor": ["-c", "from papilio.doctor import trial; assert trial.run('ucx')[1] == ''"],
    "bench": ["-m", "papilio.bench", "--ranks", "2", "-b", "1M", "-e", "1M", "-n", "200"],
}


def listening(host):
    """The addresses, with their ports."""
    table = hosts.run("ip", "netns", "exec", host, "ss", "-Hltn")
    return {line.split()[3] for line in table.splitlines()}


def addresses_of(command, host):
    """Runs the command on the host, and returns the addresses on which it was seen to listen."""
    seen = set()
    job = Program(Host(host), command, {})
    try:
        wait_until(lambda: seen.update(listening(host)) or job.poll() is not None, 200)
    finally:
        job.kill()
    assert job.status == 0, job.text()
    return seen


@pytest.mark.parametrize("command", COMMANDS)
def test_our_commands_listen_on_loopback_only(net, command, tmp_path, monkeypatch):  # noqa: F811
    (tmp_path / "script.py").write_text(SCRIPT)
    monkeypatch.chdir(tmp_path)
    for _ in range(5):  # On a busy machine, a short job may end between two polls.
        seen = addresses_of(COMMANDS[command], net.names[2])
        assert {address.rpartition(":")[0] for address in seen} <= {"127.0.0.1"}, seen
        if len(seen) >= 5:
            break
    assert len(seen) >= 5, "the store, and a control and a data port of each rank"


def test_ucx_listens_outward_from_the_first_peer_on_another_host(net):  # noqa: F811
    def data_ports():
        return {one for one in listening(net.names[0]) if re.search(r":3000[13]$", one)}

    def total(members):
        source = f"""
group = dist.new_group({members}, backend="papilio")
x = torch.ones(70000)
if rank in {members}:
    dist.all_reduce(x, group=group)
result = x.unique().item()
"""
        return [answer.get("result", answer) for answer in start(ranks, source)]

    common = {"MASTER_ADDR": ADDRESS.format(1), "MASTER_PORT": "29500", "PAPILIO_LISTEN": "30000"}
    own = [{"LOCAL_RANK": str(k), "GLOO_SOCKET_IFNAME": "eth0"} for k in (0, 1, 0)]
    with ranks_at(net, [0, 0, 1], own, **common) as ranks:
        start(ranks, BY_VARIABLES.replace("papilio", "gloo"))
        assert total([0, 1]) == [2, 2, 1]
        assert data_ports() == {"127.0.0.1:30001", "127.0.0.1:30003"}
        assert total([0, 2]) == [2, 1, 2]
        assert data_ports() == {"127.0.0.1:30001", "127.0.0.1:30003", "10.213.0.1:30001"}
