"""Runs Python programs on the hosts of a test bed.

Each program is forked from a server that has imported torch, which saves seconds of CPU time. It is
the first process of a new PID namespace, so killing it also kills all that it started. The server
is this file run as a script. It exits with its client, and the programs die with it.
"""

import contextlib
import ctypes
import functools
import gc
import json
import os
import pathlib
import re
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any

CLONE_NEWNET = 0x40000000
_CLONE_NEWPID = 0x20000000
_CLONE_NEWUTS = 0x04000000
_MS_BIND = 0x1000
_PR_SET_PDEATHSIG = 1
_ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


def system_call(name: str, *arguments: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")


@functools.cache
def _server() -> tuple[socket.socket, subprocess.Popen]:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    ours.settimeout(120)
    with theirs:
        command = [sys.executable, "-u", __file__]
        env = os.environ | _ONE_THREAD
        # Children write to pipes, so they must not inherit a sys.stdout that expects a file.
        return ours, subprocess.Popen(
            command, stdin=theirs, stdout=subprocess.PIPE, env=env, start_new_session=True
        )


def _ask(request: dict[str, Any], *descriptors: int) -> Any:
    connection, _ = _server()
    socket.send_fds(connection, [json.dumps(request).encode()], descriptors)
    if not (answer := connection.recv(64)):
        raise OSError("the fork server has ended; its error is printed above")
    return json.loads(answer)


class Process:
    """A program on a host. Use all instances from one thread.

    ``output`` collects the lines of stdout and stderr, each with the monotonic time of its arrival.
    """

    def __init__(
        self, network: str, name: str, arguments: Sequence[str], env: Mapping[str, str]
    ) -> None:
        self.name = name
        self.output: list[tuple[float, str]] = []
        self._status: int | None = None
        environment = {**os.environ, **_ONE_THREAD, **env}
        request = {"network": network, "name": name, "arguments": arguments, "env": environment}
        ours, theirs = os.pipe()
        self._reader = threading.Thread(target=self._read, args=(ours,), daemon=True)
        self._reader.start()
        try:
            self.pid: int = _ask(request, theirs)
        finally:
            os.close(theirs)

    def _read(self, descriptor: int) -> None:
        with open(descriptor, errors="replace") as pipe:
            for line in pipe:
                self.output.append((time.monotonic(), line.rstrip("\n")))

    def text(self) -> str:
        return "\n".join(line for _, line in self.output)

    def poll(self) -> int | None:
        """The exit status, which is negative after a signal, or None while the program runs."""
        if self._status is None and not self._reader.is_alive():
            self._status = _ask({"reap": self.pid})
        return self._status

    def wait(self, seconds: float) -> int:
        self._reader.join(seconds)
        if (status := self.poll()) is None:
            raise TimeoutError(f"{self.name} still runs after {seconds} s:\n{self.text()}")
        return status

    def child(self, inner_pid: int) -> int:
        """Translates the pid that a child of the program has in its own namespace."""
        for pid in pathlib.Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split():
            with contextlib.suppress(OSError):  # Another child may be exiting.
                status = pathlib.Path(f"/proc/{pid}/status").read_text()
                if re.search(rf"NSpid:.*\t{inner_pid}\n", status):
                    return int(pid)
        raise ProcessLookupError(f"{self.name} has no child {inner_pid}")

    def kill(self, number: int = signal.SIGKILL) -> None:
        if self._status is None:  # Until it is reaped, no other process can get its pid.
            os.kill(self.pid, number)


def _run(request: dict[str, Any], output: int) -> None:
    from papilio.bench import hosts

    with open(os.devnull) as nothing:
        for target, source in enumerate((nothing.fileno(), output, output)):
            os.dup2(source, target)
    system_call("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL)
    hosts.enter(request["network"])
    system_call("unshare", _CLONE_NEWUTS)
    socket.sethostname(request["name"])
    system_call("mount", b"tmpfs", b"/dev/shm", b"tmpfs", 0, None)
    # The bed has no name server, and torch would wait for its answers.
    system_call("mount", b"/dev/null", b"/etc/resolv.conf", None, _MS_BIND, None)
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv = request["arguments"]
    if sys.argv[0] == "-m":
        del sys.argv[0], sys.path[0]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = os.path.dirname(sys.argv[0])
        runpy.run_path(sys.argv[0], run_name="__main__")


def _serve() -> None:
    import torch._dynamo  # noqa: F401 - optimizers import it, which takes as long as torch itself

    gc.freeze()  # Otherwise each child's garbage collector would touch and copy all these pages.
    connection = socket.socket(fileno=os.dup(0))
    own_namespace = os.open("/proc/self/ns/pid", os.O_RDONLY)
    while True:
        data, descriptors, _, _ = socket.recv_fds(connection, 1 << 20, 1)
        if not data:
            os._exit(0)
        request = json.loads(data)
        if "reap" in request:
            answer = os.waitstatus_to_exitcode(os.waitpid(request["reap"], 0)[1])
        else:
            system_call("unshare", _CLONE_NEWPID)  # This applies only to the next child.
            if (answer := os.fork()) == 0:
                connection.close()
                return _run(request, descriptors[0])
            system_call("setns", own_namespace, _CLONE_NEWPID)
            os.close(descriptors[0])
        connection.send(json.dumps(answer).encode())


if __name__ == "__main__":
    _serve()
