"""Commands on emulated hosts, each with its own network, processes, host name and /dev/shm."""

import os
import pathlib
import shlex
import signal
import subprocess
import sys

from bench.bed.processes import children
from papilio.bench.hosts import Hosts, run

REPOSITORY = str(pathlib.Path(__file__).resolve().parents[2])


class Machines(Hosts):
    """Host K is called nodeK."""

    def __init__(self, count, folder):
        self.folder = folder
        self.processes = {}
        super().__init__(count)
        self._known = {}
        for host in range(count):
            self.name(host, f"node{host}")
        (folder / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")

    def name(self, host, name):
        """From now on, all hosts resolve the name to this host."""
        self._known[name] = host
        lines = [f"10.213.0.{k + 1} {known}\n" for known, k in self._known.items()]
        (self.folder / "hosts").write_text("127.0.0.1 localhost\n" + "".join(lines))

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

    def start(self, host, command, **variables):
        run("ip", "-n", self.switch, "link", "set", f"p{host}", "up")
        with open(self.folder / f"node{host}.log", "a") as log:
            self.processes[host] = subprocess.Popen(
                self.command(host, *command),
                env=self.environment(**variables),
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def run(self, host, *command, **variables):
        """Returns the output of a command in the host's network."""
        done = subprocess.run(
            self.command(host, *command),
            env=self.environment(**variables),
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def kill(self, host):
        """Kills the first process of the host, which takes all others with it."""
        process = self.processes[host]
        if process.poll() is None:
            for pid in children(process.pid):
                os.kill(pid, signal.SIGKILL)
            process.wait(60)

    def power_off(self, host):
        """No packet tells the other hosts that this one has ended."""
        name, port = self.names[host], f"p{host}"
        mac = run("ip", "-n", name, "-brief", "link", "show", "eth0").split()[2]
        run("ip", "-n", self.switch, "link", "delete", port)
        self.kill(host)
        # The old namespace would close its sockets properly once it had a link again.
        run("ip", "-batch", "-", text=f"netns delete {name}\nnetns add {name}\n")
        cable = f"link add {port} master br0 type veth peer name eth0 address {mac} netns {name}"
        run("ip", "-n", self.switch, *cable.split())
        card = f"link set lo up\naddr add 10.213.0.{host + 1}/24 dev eth0\nlink set eth0 up\n"
        run("ip", "-n", name, "-batch", "-", text=card)

    def log(self, host):
        return (self.folder / f"node{host}.log").read_text(errors="replace")
