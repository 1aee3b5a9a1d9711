"""Transports between hosts of which one can be reached only at a forwarded port, or not at all."""

import pathlib
import subprocess

import pytest

from papilio.bench import hosts

PROGRAM = pathlib.Path(__file__).parents[3] / "build/release/ucx_transport_test"
PORT = 7101  # where the second host listens
FORWARDED = 7201  # at the switch, where the first one is to call
# Calls from the first host's address go nowhere; from the switch they do.
UNREACHED = """table inet closed {
chain input {
type filter hook input priority 0;
ip saddr 10.213.0.1 tcp flags & (syn | ack) == syn counter drop
}
}
"""
# Nobody can call.
CLOSED = """table inet closed {
chain input {
type filter hook input priority 0;
iifname eth0 tcp flags & (syn | ack) == syn counter drop
}
}
"""
FORWARDS = f"""table ip forwarded {{
chain before {{
type nat hook prerouting priority -100;
tcp dport {FORWARDED} counter dnat to 10.213.0.2:{PORT}
}}
chain behind {{
type nat hook postrouting priority 100;
ip daddr 10.213.0.2 masquerade
}}
}}
"""


def nft(place: str, text: str) -> None:
    hosts.run("ip", "netns", "exec", place, "nft", "-f", "-", text=text)


class Talker:
    """The transport of one process (tests/unit/ucx_transport/talk.hpp) on a host."""

    def __init__(self, host: str, process: int, port: int = 0, announce: str = ""):
        self.process = process
        self.program = subprocess.Popen(
            [
                "ip",
                "netns",
                "exec",
                host,
                PROGRAM,
                "--talk",
                str(process),
                "eth0",
                str(port),
                announce,
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.address = self.program.stdout.readline().strip()

    def meet(self, peer: "Talker") -> None:
        self.program.stdin.write(f"{peer.process} {peer.address}\n")
        self.program.stdin.flush()

    def outcome(self) -> str:
        return self.program.stdout.readline().strip()

    def close(self) -> None:
        self.program.stdin.close()
        self.program.wait(20)
        self.program.stdout.close()


# None where there can be no hosts; `make suite NAME=chaos` says why.
@pytest.fixture(params=[] if hosts.unavailable("nft") else [2])
def net(request):
    made = hosts.Hosts(request.param)
    try:
        yield made
    finally:
        made.close()


def talk(*talkers) -> list:
    first, second = talkers
    try:
        first.meet(second)
        second.meet(first)
        return [first.outcome(), second.outcome()]
    finally:
        first.close()
        second.close()


def test_forwarded_port(net):
    """The second host is reached where it says, and answers on that connection: it can not call."""
    nft(net.names[0], CLOSED)
    nft(net.names[1], UNREACHED)
    nft(net.switch, FORWARDS)
    hosts.run("ip", "netns", "exec", net.switch, "sysctl", "-qw", "net.ipv4.ip_forward=1")
    place = f"{net.gateway}:{FORWARDED}"
    assert talk(Talker(net.names[0], 1), Talker(net.names[1], 2, PORT, place)) == ["ok", "ok"]
    table = hosts.run("ip", "netns", "exec", net.switch, "nft", "list", "table", "ip", "forwarded")
    assert "counter packets 0" not in table, table


@pytest.mark.parametrize("closed", [0, 1])
def test_one_can_not_be_called(net, closed):
    nft(net.names[closed], CLOSED)
    assert talk(Talker(net.names[0], 1), Talker(net.names[1], 2)) == ["ok", "ok"]
    table = hosts.run("ip", "netns", "exec", net.names[closed], "nft", "list", "ruleset")
    assert ("counter packets 0" in table) == (closed == 1), table  # the first host is not called
