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
import pathlib
import pkgutil
import runpy
import signal
import socket
import sys
import time
import types
from typing import Any

if __name__ == "__main__":
    sys.path[0] = os.path.dirname(os.path.dirname(sys.path[0]))  # the repository

from bench.bed import forked
from bench.bed.processes import SERVER_NAME, START_DELAY, Connection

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


def _fork_orphan(own_session: bool) -> int:
    """Forks twice, so that the client, which is a subreaper meanwhile, becomes the parent."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        if intermediate := os.fork():
            theirs.close()
            pid = int(ours.recv(32))
            os.waitpid(intermediate, 0)
            return pid
        if os.fork():
            os._exit(0)
        ours.close()
        if own_session:
            os.setsid()
        theirs.send(str(os.getpid()).encode())
        theirs.recv(1)  # The end of the stream means that this process has been adopted.
        return 0


def _serve_own_children() -> tuple[dict[str, Any], list[int]] | None:
    """Forks a server for the processes that this one will start, while it has no threads yet.

    Returns None in this process, and the request in each process that the new server forks.
    """
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    name = pathlib.Path("/proc/self/comm")
    own_name = name.read_text().strip()
    name.write_text(SERVER_NAME)  # before the fork, so that nobody takes the server for a rank
    if os.fork():
        name.write_text(own_name)
        theirs.close()
        forked.fork_children_from(Connection(ours))
        return None
    ours.close()
    os.setsid()  # Signals for the program's process group are not meant for the server.
    _hosts().system_call("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL)
    # A shell starts background jobs with Ctrl-C ignored. A real launcher resets that for its ranks.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with open(os.devnull, "r+") as nothing:
        for descriptor in range(3):
            os.dup2(nothing.fileno(), descriptor)
    request = _serve(theirs)
    name.write_text(own_name)
    return request


def _run_script(request: dict[str, Any]) -> None:
    command = request["command"]
    os.chdir(request["cwd"])
    os.write(os.memfd_create(forked.ENVIRONMENT_FILE), json.dumps(request["env"]).encode())
    time.sleep(float(os.environ.get(START_DELAY, 0)))
    # Equal random numbers on all ranks would hide a missing broadcast.
    sys.modules["torch"].default_generator.seed()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    # The import of papilio ends with this, but the server had none of a launcher's variables.
    if papilio := sys.modules.get("papilio"):
        papilio._launched.install()
        if papilio._member.is_invited():
            papilio._member.prepare_torch()
    sys.path[1:1] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    # runpy's public functions restore __main__ before the script's threads and handlers have ended.
    script = sys.modules["__main__"] = types.ModuleType("__main__")
    if command[0] == "-m":
        sys.argv = ["-m", *command[2:]]
        sys.path[0] = os.getcwd()
        sys.path += request["path"]
        vars(runpy)["_run_module_as_main"](command[1])
    elif command[0] == "-c":
        sys.argv = ["-c", *command[2:]]
        sys.path[0] = ""
        exec(compile(command[1], "<string>", "exec"), vars(script))
    else:
        sys.argv = command
        script.__file__ = os.path.abspath(command[0])
        sys.path[0] = os.path.dirname(os.path.realpath(command[0]))
        source = pathlib.Path(script.__file__).read_bytes()
        exec(compile(source, script.__file__, "exec"), vars(script))


def _run(request: dict[str, Any], descriptors: list[int]) -> None:
    for target, descriptor in enumerate(descriptors):
        os.dup2(descriptor, target)
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(request["env"])
    if isinstance(command := request["command"], str):
        return pkgutil.resolve_name(command)()
    _hosts().system_call("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL)
    if "RANK" not in os.environ and (child_request := _serve_own_children()):
        return _run(*child_request)
    _run_script(request)


def _serve(connection: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Returns only in each forked process, with its request and its first three descriptors."""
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
            if "adopt" in request:
                answer = _fork_orphan(**request["adopt"])
            else:
                answer = _fork_on_host(*request["host"])
            if answer == 0:
                connection.close()
                return request, descriptors
        for descriptor in descriptors:
            os.close(descriptor)
        connection.send(json.dumps(answer).encode())


def serve_and_run(connection: socket.socket) -> None:
    """Returns only in each forked process, after its command has ended."""
    _run(*_serve(connection))


if __name__ == "__main__":
    for module in sys.argv[1:]:
        importlib.import_module(module)
    _server_module = sys.modules["__main__"]  # A script replaces it, and it must stay alive.
    serve_and_run(socket.socket(fileno=os.dup(0)))
