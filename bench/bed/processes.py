"""Starts processes by forking them from a server that has imported torch, which saves seconds."""

import atexit
import contextlib
import functools
import json
import os
import pathlib
import re
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
START_DELAY = "BED_START_DELAY"  # a variable: seconds that a script waits in place of its imports
SERVER_NAME = "fork-server"  # as /proc shows the server that a forked launcher has for its ranks


def all_children(pid: int) -> list[int]:
    found: list[int] = []
    for file in pathlib.Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            found += map(int, file.read_text().split())
    return found


def children(pid: int) -> list[int]:
    """Returns the children that the program itself has started."""
    found = []
    for child in all_children(pid):
        with contextlib.suppress(OSError):
            if pathlib.Path(f"/proc/{child}/comm").read_text().strip() != SERVER_NAME:
                found.append(child)
    return found


class Host(NamedTuple):
    """Where a process runs. Those that name the same network share a PID namespace."""

    network: str | None = None
    name: str | None = None  # with a name, it is the first process of a host of its own


def request_for(
    command: str | Sequence[str], env: Mapping[str, str], host: Host, cwd: Any = None
) -> dict[str, Any]:
    folder = os.path.abspath(cwd or os.getcwd())
    return dict(command=command, env=dict(env), host=host, cwd=folder, path=sys.path)


class Connection:
    """The client of fork_server.py. Thread-safe."""

    def __init__(self, connection: socket.socket) -> None:
        self._lock = threading.Lock()
        self._socket = connection
        self._socket.settimeout(240)

    def ask(self, request: dict[str, Any], descriptors: Sequence[int] = ()) -> Any:
        with self._lock:
            socket.send_fds(self._socket, [json.dumps(request, default=str).encode()], descriptors)
            if not (answer := self._socket.recv(64)):
                raise OSError("the fork server has ended; its error is printed above")
        return json.loads(answer)

    def load(self, module: str) -> None:
        """Imports it before the next process is forked, so that processes need not."""
        self.ask({"import": module})


class Server(Connection):
    """Starts fork_server.py, which imports ``modules`` first."""

    def __init__(self, modules: Sequence[str], env: Mapping[str, str], **options: Any) -> None:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        super().__init__(ours)
        command = [sys.executable, pathlib.Path(__file__).with_name("fork_server.py"), *modules]
        with theirs:
            self._process = subprocess.Popen(command, stdin=theirs, env=os.environ | env, **options)
        atexit.register(self.end)

    def end(self) -> None:
        self._socket.close()
        self._process.wait()


@functools.cache
def _script_server() -> Server:
    # Children write to pipes, so they must not inherit a sys.stdout that expects a file.
    env = ONE_THREAD | {"PYTHONUNBUFFERED": "1", "PYTHONPATH": ""}
    return Server(["bench.bed.preloaded"], env, stdout=subprocess.PIPE, start_new_session=True)


def server_with(*modules: str) -> Server:
    """Returns the server that forks scripts. It has imported torch, and now these modules too."""
    for module in modules:
        _script_server().load(module)
    return _script_server()


class Process:
    """Runs a function ("module:name"), or Python's command line for a script or for ``-m``."""

    def __init__(
        self,
        server: Server,
        command: str | Sequence[str],
        env: Mapping[str, str],
        descriptors: Sequence[int],
        host: Host,
    ) -> None:
        """``descriptors`` become its stdin, stdout and stderr."""
        self.pid: int = server.ask(request_for(command, env, host), descriptors)
        self.status: int | None = None  # negative after a signal
        self._server = server

    def ends_within(self, seconds: float) -> bool:
        if self.status is None:
            with open(os.pidfd_open(self.pid), "rb", buffering=0) as process:
                if select.select([process], [], [], seconds)[0]:
                    self.status = self._server.ask({"reap": self.pid})
        return self.status is not None

    def signal(self, number: int) -> None:
        if self.status is None:  # Until it is reaped, no other process can get its pid.
            os.kill(self.pid, number)


def run_module(command: Sequence[str], stdout: str, stderr: str, timeout: float) -> int | None:
    """Appends the output of ``python -m`` to the two files, and returns the exit status."""
    with open(os.devnull) as nothing, open(stdout, "a") as out, open(stderr, "a") as errors:
        descriptors = [file.fileno() for file in (nothing, out, errors)]
        process = Process(server_with(), ["-m", *command], os.environ, descriptors, Host())
    if not process.ends_within(timeout):
        process.signal(signal.SIGKILL)
        process.ends_within(timeout)
        raise subprocess.TimeoutExpired(command, timeout)
    return process.status


class Program(Process):
    """``output`` collects the lines of stdout and stderr, each with the time of its arrival.

    On a host, it is the first process of a PID namespace, so killing it kills all that it started.
    """

    def __init__(self, host: Host, arguments: Sequence[str], env: Mapping[str, str]) -> None:
        self.name = host.name or "the program"
        self.output: list[tuple[float, str]] = []
        ours, theirs = os.pipe()
        self._reader = threading.Thread(target=self._read, args=(ours,), daemon=True)
        self._reader.start()
        server = server_with()
        with open(os.devnull) as nothing, open(theirs, "w"):
            descriptors = [nothing.fileno(), theirs, theirs]
            super().__init__(
                server, arguments, {**os.environ, **ONE_THREAD, **env}, descriptors, host
            )

    def _read(self, descriptor: int) -> None:
        with open(descriptor, errors="replace") as pipe:
            for line in pipe:
                self.output.append((time.monotonic(), line.rstrip("\n")))

    def text(self) -> str:
        return "\n".join(line for _, line in self.output)

    def poll(self) -> int | None:
        """The exit status, or None while the program runs or its output is incomplete."""
        if not self._reader.is_alive():
            self.ends_within(60)
        return self.status

    def wait(self, seconds: float) -> int:
        self._reader.join(seconds)
        if (status := self.poll()) is None:
            raise TimeoutError(f"{self.name} still runs after {seconds} s:\n{self.text()}")
        return status

    def child(self, inner_pid: int) -> int:
        """Translates the pid that a child of the program has in its own namespace."""
        for pid in children(self.pid):
            with contextlib.suppress(OSError):  # Another child may be exiting.
                status = pathlib.Path(f"/proc/{pid}/status").read_text()
                if re.search(rf"NSpid:.*\t{inner_pid}\n", status):
                    return pid
        raise ProcessLookupError(f"{self.name} has no child {inner_pid}")

    def kill(self, number: int = signal.SIGKILL) -> None:
        self.signal(number)
