"""Commands on emulated hosts, each with its own network, processes, host name and /dev/shm."""

import contextlib
import os
import pathlib
import shlex
import signal
import subprocess
import sys

from cluster import REPOSITORY, wait_until

from papilio.bench.hosts import Hosts, run


class Machines(Hosts):
    """Host K is called nodeK. ``aliases`` maps further names to hosts."""

    def __init__(self, count, folder, aliases=None):
        self.folder = folder
        self.processes = {}
        super().__init__(count)
        names = {f"node{k}": k for k in range(count)} | (aliases or {})
        lines = [f"10.213.0.{k + 1} {name}\n" for name, k in names.items()]
        (folder / "hosts").write_text("127.0.0.1 localhost\n" + "".join(lines))
        (folder / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        for host in self.processes:
            self.kill(host)
            if failure:
                print(f"--- node{host}\n{self.log(host)[-6000:]}")
        self.close()

    def command(self, host, *command):
        setup = (
            f"hostname node{host} && mount -t tmpfs tmpfs /dev/shm && "
            f"for f in hosts nsswitch.conf; do "
            f'mount --bind {shlex.quote(str(self.folder))}/$f /etc/$f; done && "$@"; exit $?'
        )
        spaces = ["unshare", "--pid", "--uts", "--mount-proc", "--kill-child"]
        return ["ip", "netns", "exec", self.names[host], *spaces, "sh", "-c", setup, "-", *command]

    def environment(self, **variables):
        path = os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]
        return os.environ | {"PATH": path, "PYTHONPATH": REPOSITORY} | variables

    def start(self, host, command, cwd=None, **variables):
        run("ip", "-n", self.switch, "link", "set", f"p{host}", "up")
        with open(self.folder / f"node{host}.log", "a") as log:
            self.processes[host] = subprocess.Popen(
                self.command(host, *command),
                env=self.environment(**variables),
                cwd=cwd,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def kill(self, host):
        """Kills the first process of the host, which takes all others with it."""
        process = self.processes[host]
        if process.poll() is None:
            for pid in children(process.pid):
                os.kill(pid, signal.SIGKILL)
            process.wait(60)

    def power_off(self, host):
        """No packet tells the other hosts that this one has ended."""
        run("ip", "-n", self.switch, "link", "set", f"p{host}", "down")
        # The kernel would keep the sockets and close them properly when the link returns.
        limit = pathlib.Path("/proc/sys/net/ipv4/tcp_orphan_retries")
        self.inside(lambda: limit.write_text("1"), host)
        self.kill(host)
        closing = ("ip", "netns", "exec", self.names[host], "ss", "-Htn", "state", "fin-wait-1")
        wait_until(lambda: not run(*closing), 60, "the end of the host's sockets")

    def log(self, host):
        return (self.folder / f"node{host}.log").read_text(errors="replace")


def children(pid):
    found = []
    for file in pathlib.Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            found += map(int, file.read_text().split())
    return found
