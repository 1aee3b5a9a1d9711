"""Hosts of our own: one network namespace for each host, joined by a bridge in another one.

Nothing outside of these namespaces is touched; their names carry the pid of who made them, and
they, with all links and rules inside, are gone after ``close()``. What a process that was killed
left behind goes when the next one makes some. Needs root and iproute2.
"""

import concurrent.futures
import contextlib
import ctypes
import itertools
import os
import pathlib
import re
import shutil
import subprocess
from multiprocessing.process import BaseProcess

from papilio import _proc

_CLONE_NEWNS = 0x00020000
_CLONE_NEWPID = 0x20000000
_CLONE_NEWNET = 0x40000000
_PRIVATE_AND_RECURSIVE = 0x40000 | 0x4000  # MS_PRIVATE | MS_REC
_PREFIX = "papilio-hosts-"
_GATEWAY = "10.213.0.254"
_CONGESTION = pathlib.Path("/proc/sys/net/ipv4/tcp_congestion_control")  # of a namespace
_PACKAGES = {"ip": "iproute2", "tc": "iproute2", "nft": "nftables"}
_numbers = itertools.count(1)


def unavailable(*tools: str) -> str | None:
    """Why there can be no such hosts here, with these tools besides; None: they can be made."""
    for tool in ("ip", "tc", *tools):
        if shutil.which(tool) is None:
            return f"'{tool}' is missing (Debian package {_PACKAGES[tool]})"
    if os.geteuid() != 0:
        return "network namespaces need root"
    return None


def run(*command: str, text: str = "") -> str:
    """What it printed; OSError with what it said if it failed."""
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=20)
    if done.returncode != 0:
        raise OSError(f"{' '.join(command)}: {done.stderr.strip()}; input: {text}")
    return done.stdout


def system_call(name: str, *arguments) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if getattr(libc, name)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), name)


def _set_network(host: str) -> None:
    """Of the thread that calls, and of those that it starts."""
    with open(f"/run/netns/{host}") as namespace:
        system_call("setns", namespace.fileno(), _CLONE_NEWNET)


def enter(host: str) -> None:
    """Moves this process, which has no other thread yet, to the host. Its /sys shows the devices
    there: UCX looks for them in it."""
    _set_network(host)
    system_call("unshare", _CLONE_NEWNS)
    system_call("mount", None, b"/", None, _PRIVATE_AND_RECURSIVE, None)
    system_call("mount", b"sysfs", b"/sys", b"sysfs", 0, None)
    if os.readlink("/proc/self") != str(os.getpid()):  # Hosts.start() gave it a pid namespace.
        system_call("mount", b"proc", b"/proc", b"proc", 0, None)


def _remove_strays() -> None:
    for name in os.listdir("/run/netns") if os.path.isdir("/run/netns") else ():
        match = re.fullmatch(_PREFIX + r"(\d+)-\w+", name)
        if match and not _proc.exists(int(match[1])):
            with contextlib.suppress(OSError):
                run("ip", "netns", "delete", name)


class Hosts:
    """``names``: of the namespaces, one per host; ``gateway``: the switch's address, which all of
    them reach. Raises OSError."""

    def __init__(self, count: int):
        _remove_strays()
        # Never the names of earlier ones: somebody may know a host by its name.
        base = f"{_PREFIX}{os.getpid()}-{next(_numbers)}"
        self.switch = base + "switch"
        self.names = [f"{base}h{k}" for k in range(count)]
        self.gateway = _GATEWAY
        self._undo: list = []  # what reset() has to do
        self._inits: dict[int, subprocess.Popen] = {}  # process 1 of each pid namespace
        try:
            self._build()
        except BaseException:
            self.close()
            raise

    def _build(self) -> None:
        names = [self.switch, *self.names]
        run("ip", "-batch", "-", text="".join(f"netns add {name}\n" for name in names))
        bridge = (
            f"link set lo up\nlink add br0 type bridge\n"
            f"addr add {_GATEWAY}/24 dev br0\nlink set br0 up\n"
        )
        run("ip", "-n", self.switch, "-batch", "-", text=bridge)
        for k, host in enumerate(self.names):
            port = (
                f"link add p{k} type veth peer name eth0 netns {host}\n"
                f"link set p{k} master br0\nlink set p{k} up\n"
            )
            run("ip", "-n", self.switch, "-batch", "-", text=port)
            card = f"link set lo up\naddr add 10.213.0.{k + 1}/24 dev eth0\nlink set eth0 up\n"
            run("ip", "-n", host, "-batch", "-", text=card)
            # Not what this machine happens to use: BBR halts each connection for 200 ms every 10 s
            # (PROBE_RTT), which is a step of 330 ms now and then where all others take 255.
            self.inside(lambda: _CONGESTION.write_text("reno"), k)

    def reset(self) -> None:
        """Takes back all that was done to links."""
        while self._undo:
            self._undo.pop()()

    def of_rank(self, rank: int, ranks: int) -> int:
        """The host of a rank. Consecutive ranks share a host, as they do under torchrun."""
        return rank * len(self.names) // ranks

    def start(self, host: int, process: BaseProcess) -> None:
        """Forks a process in the host's pid namespace, by which Papilio tells hosts apart.

        The process has to call ``enter()``, and the caller has to join it before ``close()``.
        """
        with open("/proc/self/ns/pid") as own:
            try:
                if host in self._inits:
                    with open(f"/proc/{self._inits[host].pid}/ns/pid") as namespace:
                        system_call("setns", namespace.fileno(), _CLONE_NEWPID)
                else:
                    system_call("unshare", _CLONE_NEWPID)
                    # It keeps the namespace alive until its input closes.
                    self._inits[host] = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
                process.start()
            finally:
                system_call("setns", own.fileno(), _CLONE_NEWPID)

    def close(self) -> None:
        while self._inits:
            _, init = self._inits.popitem()
            init.kill()
            init.communicate(timeout=20)
        for name in [self.switch, *self.names]:
            with contextlib.suppress(OSError):
                run("ip", "netns", "delete", name)

    def inside(self, action, host: int | None = None):
        """Runs ``action`` on a thread in the namespace of the host, or of the switch; what it
        returned."""
        name = self.switch if host is None else self.names[host]

        def work():
            _set_network(name)
            return action()

        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            return thread.submit(work).result()

    def limit(self, host: int, rate: str, burst: str = "16kb") -> None:
        """Both directions of the link carry that much only. ``burst``: more for a fast link, whose
        packets would have to wait for the timer's next tick."""
        shape = ("root", "tbf", "rate", rate, "burst", burst, "latency", "200ms")
        for place, device in ((self.names[host], "eth0"), (self.switch, f"p{host}")):
            run("tc", "-n", place, "qdisc", "add", "dev", device, *shape)
            take_back = ("tc", "-n", place, "qdisc", "del", "dev", device, "root")
            self._undo.append(lambda command=take_back: run(*command))

    def limited(self, host: int) -> int:
        """How often a packet had to wait."""
        text = run("tc", "-n", self.names[host], "-s", "qdisc", "show", "dev", "eth0")
        return int(re.search(r"overlimits (\d+)", text)[1])

    def sent(self, host: int) -> int:
        """Bytes that left the host so far."""
        text = run("ip", "-n", self.names[host], "-s", "link", "show", "eth0")
        return int(re.search(r"TX:.*?\n\s*(\d+)", text)[1])
