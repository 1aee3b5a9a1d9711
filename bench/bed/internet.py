"""Hosts with internet links, made of network namespaces that wire.c connects.

No packet leaves the namespaces. The bed needs root, iproute2, nftables and a C compiler. On a busy
machine the wire delivers frames late, and ``Bed.stats()`` reports by how much.
"""

import json
import os
import pathlib
import shlex
import subprocess
import tempfile
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from bench.bed.processes import Host, Program
from papilio.bench.hosts import Hosts

_GATEWAY = "198.51.100.254"
_AT_HOME = "192.168.7.2"  # All homes use the same private address, as real ones often do.


class Link(NamedTuple):
    """A host's connection to the internet."""

    up: float  # Mbit/s
    down: float
    delay_ms: float  # A round trip takes twice the delays of both ends.


def _shell(command: str, check: bool = True) -> str:
    done = subprocess.run(["sh", "-ec", command], capture_output=True, text=True, timeout=60)
    if check and done.returncode:
        raise OSError(f"{command}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


class Bed(Hosts):
    """One host per link. The hosts in ``nat`` are behind home routers and cannot be dialled.

    ``congestion`` is the hosts' default congestion control; None keeps this machine's. A frame
    holds up to ``segments`` TCP segments, which are lost together, so use 1 on lossy links.
    With ``switch``, a further host without limits has the address ``gateway``.
    """

    def __init__(
        self,
        links: Sequence[tuple[float, float, float]],
        nat: Collection[int] = (),
        queue_ms: float = 60,
        congestion: str | None = "reno",
        segments: int = 8,
        switch: bool = False,
    ) -> None:
        if os.geteuid() != 0:
            raise PermissionError("the test bed creates network namespaces; run it as root")
        self.nat = nat
        self._links = [*links, *[(0, 0, 0)] * switch]
        self._tuning = (queue_ms, congestion, segments)
        self._addresses = [f"198.51.100.{k + 1}" for k in range(len(self._links))]
        self._processes: list[Program] = []
        self._wire: subprocess.Popen[str] | None = None
        super().__init__(len(links))
        self.gateway = self._addresses[-1]

    def _build(self) -> None:
        queue_ms, congestion, segments = self._tuning
        self._hosts = [*self.names, self.switch][: len(self._links)]
        # The wire ends at the host itself, or at its router.
        self._edges = [f"{one}nat" if k in self.nat else one for k, one in enumerate(self._hosts)]
        self._start_wire()
        for k, (up, down, delay) in enumerate(self._links):
            self._connect(k)
            self.run(k, f"ip link set eth0 gso_max_segs {segments}")
            if congestion:
                self.run(k, f"sysctl -qw net.ipv4.tcp_congestion_control={congestion}")
            self.tell(f"rate {k} {up} {down}")
            self.tell(f"delay {k} {delay}")
            self.tell(f"queue {k} {queue_ms}")

    def _start_wire(self) -> None:
        for name in {*self._edges, *self._hosts}:
            _shell(f"ip netns add {name}; ip -n {name} link set lo up")
        source = pathlib.Path(__file__).with_name("wire.c")
        with tempfile.TemporaryDirectory() as folder:
            program = f"{folder}/wire"
            _shell(shlex.join(["cc", "-O2", "-o", program, str(source)]))
            self._wire = subprocess.Popen(
                [program, *self._edges], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            assert self._wire.stdout
            if self._wire.stdout.readline() != "ready\n":
                raise OSError("the wire did not start; it needs /dev/net/tun")

    def _connect(self, k: int) -> None:
        edge, host = self._edges[k], self._hosts[k]
        _shell(f"ip -n {edge} link set eth0 address 02:00:00:00:00:{k:02x} gso_max_size 12000 up")
        self._assign_address(k)
        if host != edge:
            _shell(f"""
              ip -n {edge} link add lan up type veth peer name eth0 netns {host}
              ip -n {edge} addr add 192.168.7.1/24 dev lan
              ip -n {host} addr add {_AT_HOME}/24 dev eth0
              ip -n {host} link set eth0 gso_max_size 12000 up
              ip -n {host} route add default via 192.168.7.1
              ip netns exec {edge} sysctl -qw net.ipv4.ip_forward=1
              ip netns exec {edge} nft 'add table ip nat
                add chain ip nat out {{ type nat hook postrouting priority 100; }}
                add rule ip nat out oifname eth0 masquerade'""")

    def _assign_address(self, k: int) -> None:
        # The wire drops frames for the gateway, as the internet drops those for private addresses.
        edge = self._edges[k]
        _shell(f"""
          ip -n {edge} addr add {self.address(k)}/24 dev eth0
          ip -n {edge} neigh replace {_GATEWAY} lladdr 02:00:00:00:00:fe dev eth0
          ip -n {edge} route replace default via {_GATEWAY}""")

    def address(self, k: int) -> str:
        """The public address of host k or its router, from a range reserved for examples."""
        return self._addresses[k]

    @staticmethod
    def host_name(k: int) -> str:
        return f"volunteer-host-{k}"

    def tell(self, line: str) -> str:
        """Executes one of the commands listed in wire.c."""
        assert self._wire and self._wire.stdout
        print(line, file=self._wire.stdin, flush=True)
        answer = self._wire.stdout.readline().strip()
        if answer in ("", "error"):
            raise OSError(f"the wire rejected the command '{line}'")
        return answer

    def stats(self) -> dict[str, float]:
        """The wire's counters since the previous call."""
        return json.loads(self.tell("stats"))

    def run(self, k: int, command: str) -> str:
        """Runs a shell command in the network of host k, and returns its output."""
        return _shell(f"ip netns exec {self._hosts[k]} {command}")

    def python(self, k: int, arguments: Sequence[str], env: Mapping[str, str]) -> Program:
        """Starts ``python SCRIPT ...`` or ``python -m MODULE ...`` on host k."""
        process = Program(Host(self.names[k], name=self.host_name(k)), arguments, env)
        self._processes.append(process)
        return process

    def reset_connections(self, k: int) -> None:
        """Resets all TCP connections of host k. New connections work at once."""
        if not self.run(k, "ss -HKtn state established").strip():
            raise OSError("no connection was reset; does the kernel have INET_DIAG_DESTROY?")

    def renumber(self, k: int) -> None:
        """Gives host k another public address. Its router forgets all connections."""
        _shell(f"ip -n {self._edges[k]} addr del {self.address(k)}/24 dev eth0")
        first, second = f"198.51.100.{k + 1}", f"198.51.100.{k + 101}"
        self._addresses[k] = second if self.address(k) == first else first
        self._assign_address(k)

    def close(self) -> None:
        try:
            for process in self._processes:
                process.kill()
            for process in self._processes:
                process.wait(30)
        finally:
            if self._wire:
                self._wire.kill()
                self._wire.communicate()
            for name in set(self._edges) - set(self._hosts):
                _shell(f"ip netns delete {name}", check=False)
            super().close()

    def __enter__(self) -> "Bed":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
