"""Imports slow modules once, and forks processes that then start in moments.

    fork_server.py MODULE ...

It answers the JSON requests of ``processes.Server`` on the socket that is its stdin, and exits when
that closes. No thread may exist here, and each process loads the extension for itself.
"""

import functools
import gc
import importlib
import json
import os
import pkgutil
import runpy
import signal
import socket
import sys
from typing import Any

_NEW_MOUNTS, _NEW_NAME, _NEW_PIDS, _NEW_NETWORK = 0x20000, 0x4000000, 0x20000000, 0x40000000
_MS_BIND = 0x1000
_PR_SET_PDEATHSIG = 1


def _hosts() -> Any:
    """It imports torch, which must not precede the modules that the client has named."""
    return importlib.import_module("papilio.bench.hosts")


def _fork(pids: int | None = None) -> int:
    """Forks into the PID namespace with that descriptor, or into a new one."""
    call = _hosts().system_call
    with open("/proc/self/ns/pid") as own:
        call("unshare", _NEW_PIDS) if pids is None else call("setns", pids, _NEW_PIDS)
        if pid := os.fork():
            call("setns", own.fileno(), _NEW_PIDS)
    return pid


@functools.cache
def _shared_host(network: str) -> dict[int, int]:
    """Returns the namespaces of a host for several processes. Its first process keeps them."""
    ready, ours = os.pipe()
    if (first := _fork()) == 0:
        try:
            _hosts().enter(network)
            _hosts().system_call("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL)
            os.write(ours, b".")
            os.closerange(3, 1024)  # the pipes of the first rank must close when that ends
            while True:
                signal.pause()
        finally:
            os._exit(1)
    os.close(ours)
    assert os.read(ready, 1) == b".", f"no host in the namespace {network}"
    os.close(ready)
    kinds = {_NEW_PIDS: "pid", _NEW_MOUNTS: "mnt", _NEW_NETWORK: "net"}
    return {kind: os.open(f"/proc/{first}/ns/{name}", os.O_RDONLY) for kind, name in kinds.items()}


def _fork_on_host(network: str | None, name: str | None) -> int:
    """Papilio tells hosts apart by their PID namespaces."""
    if network is None:
        return os.fork()
    spaces, call = {} if name else _shared_host(network), _hosts().system_call
    if pid := _fork(spaces.get(_NEW_PIDS)):
        return pid
    if name is None:
        for kind in (_NEW_MOUNTS, _NEW_NETWORK):
            call("setns", spaces[kind], kind)
    else:
        _hosts().enter(network)
        call("unshare", _NEW_NAME)
        socket.sethostname(name)
        call("mount", b"tmpfs", b"/dev/shm", b"tmpfs", 0, None)
        # The bed has no name server, and torch would wait for its answers.
        call("mount", b"/dev/null", b"/etc/resolv.conf", None, _MS_BIND, None)
    return 0


def _run(request: dict[str, Any], descriptors: list[int]) -> None:
    for target, descriptor in enumerate(descriptors):
        os.dup2(descriptor, target)
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(request["env"])
    if isinstance(command := request["command"], str):
        return pkgutil.resolve_name(command)()
    _hosts().system_call("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL)
    os.chdir(request["cwd"])
    if command[0] == "-m":
        sys.argv, sys.path[:] = command[1:], [os.getcwd(), *request["path"]]
        runpy.run_module(command[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv, sys.path[0] = command, os.path.dirname(command[0])
        runpy.run_path(command[0], run_name="__main__")


def serve(connection: socket.socket) -> None:
    """Returns in each forked process too, which then ends as any script does."""
    while True:
        data, descriptors, _, _ = socket.recv_fds(connection, 1 << 20, 3)
        if not data:
            os._exit(0)
        request, answer = json.loads(data), None
        if "reap" in request:
            answer = os.waitstatus_to_exitcode(os.waitpid(request["reap"], 0)[1])
        elif "import" in request:
            importlib.import_module(request["import"])
        else:
            gc.freeze()  # a child's collections would walk, and so copy, all that was imported
            if (answer := _fork_on_host(*request["host"])) == 0:
                connection.close()
                return _run(request, descriptors)
        for descriptor in descriptors:
            os.close(descriptor)
        connection.send(json.dumps(answer).encode())


if __name__ == "__main__":
    sys.path[0] = os.path.dirname(os.path.dirname(sys.path[0]))  # the repository
    for module in sys.argv[1:]:
        importlib.import_module(module)
    serve(socket.socket(fileno=os.dup(0)))
