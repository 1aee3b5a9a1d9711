"""Replacements for ``subprocess.Popen`` and ``subprocess.run`` that save the import of torch.

They fork ``[sys.executable, SCRIPT | -m MODULE | -c TEXT, ...]`` from a server that has imported
torch, and execute any other command as usual. The process is a real child of the caller, with its
own environment, folder, descriptors and random state, and it dies with the caller. It differs from
a new interpreter in these ways:

- torch and papilio are imported, torch uses one thread, and the output is unbuffered.
- ``preexec_fn`` is not called, and /proc shows the server's command line and environment.

In a forked program that is not a rank, ``subprocess.Popen`` forks too, so launchers start quickly.
"""

import contextlib
import ctypes
import inspect
import json
import os
import pathlib
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from bench.bed.processes import Connection, Host, request_for, server_with

ENVIRONMENT_FILE = "environment"  # the name of a memory file that each forked script keeps open
_PR_SET_CHILD_SUBREAPER = 36
# A process cannot change these after it has started.
_READ_AT_START = ("LD_PRELOAD", "LD_LIBRARY_PATH", "PYTHONHASHSEED", "PYTHONWARNINGS")
_AT_START = {name: os.environ.get(name) for name in _READ_AT_START}
_adoption = threading.Lock()


@contextlib.contextmanager
def _adopting_orphans() -> Iterator[None]:
    prctl = ctypes.CDLL(None).prctl
    with _adoption:
        prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            yield
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def _forkable_command(args: Any, env: Mapping[str, str]) -> list[str] | None:
    """Returns the interpreter's arguments, or None if the command needs a new process image."""
    if not isinstance(args, list | tuple) or os.fspath(args[0]) != sys.executable:
        return None
    command = [os.fspath(word) for word in args[1:]]
    if command[:1] == ["-u"]:
        del command[0]
    if not command or (command[0].startswith("-") and command[0] not in ("-m", "-c")):
        return None
    return command if all(env.get(name) == _AT_START[name] for name in _AT_START) else None


class Popen(subprocess.Popen):
    server: Callable[[], Connection] = staticmethod(server_with)

    def _execute_child(self, *arguments: Any) -> None:
        execute = super()._execute_child  # type: ignore[misc]
        given = inspect.signature(execute).bind(*arguments).arguments
        env = os.environ if given["env"] is None else given["env"]
        command = _forkable_command(given["args"], env)
        if command is None or given["pass_fds"] or given["shell"]:
            return execute(*arguments)
        ends = [given[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        descriptors = [number if end == -1 else end for number, end in enumerate(ends)]
        request = request_for(command, env, Host(), given["cwd"])
        request["adopt"] = {"own_session": given["start_new_session"]}
        server = self.server()
        with _adopting_orphans():
            self.pid = server.ask(request, descriptors)
        self._child_created = True
        names = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        self._close_pipe_fds(*(given[name] for name in names))  # type: ignore[attr-defined]


def run(
    args: Sequence[Any],
    *,
    input: Any = None,
    capture_output: bool = False,
    timeout: float | None = None,
    check: bool = False,
    **options: Any,
) -> subprocess.CompletedProcess:
    if input is not None:
        options["stdin"] = subprocess.PIPE
    if capture_output:
        options.update(stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    with Popen(args, **options) as process:
        try:
            stdout, stderr = process.communicate(input, timeout)
        finally:
            process.kill()
    done = subprocess.CompletedProcess(args, process.returncode, stdout, stderr)
    if check:
        done.check_returncode()
    return done


def fork_children_from(server: Connection) -> None:
    """Makes ``subprocess.Popen`` use this server, in the whole process."""
    Popen.server = staticmethod(lambda: server)
    subprocess.Popen = Popen  # type: ignore[misc, assignment]


def environment_of(pid: int) -> dict[str, str]:
    """Returns the variables with which a process was forked or executed."""
    for descriptor in pathlib.Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # The process has just closed it.
            if os.readlink(descriptor).startswith(f"/memfd:{ENVIRONMENT_FILE} "):
                return json.loads(descriptor.read_text())
    entries = pathlib.Path(f"/proc/{pid}/environ").read_text(errors="replace").split("\0")
    return dict(entry.split("=", 1) for entry in entries if "=" in entry)
