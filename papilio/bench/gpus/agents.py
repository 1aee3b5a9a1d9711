"""Calls functions in new processes on several hosts, through a launcher such as ssh.

The launcher starts one agent on each host, which reads requests from its standard input and forks a
process for each call. An agent kills these processes when one of them fails, when their time is up,
and when its input closes, so none outlives the caller.
"""

import contextlib
import ctypes
import json
import multiprocessing
import os
import select
import shlex
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection, wait
from typing import IO, Any

SSH = "ssh -o BatchMode=yes -o ConnectTimeout=20"
_REPLY = "papilio-reply "  # login scripts and launchers also write to the standard output
_IDLE_LIMIT = 3600.0  # seconds
_GRACE = 5.0  # seconds for an agent's reply after its own time limit, and for its exit
_PR_SET_PDEATHSIG = 1


class HostError(Exception):
    """The message names the host and the cause."""


class NoAgent(HostError):
    """The host's agent has not started, or has ended."""


def launch_command(launcher: str, host: str, command: Sequence[str]) -> list[str]:
    """The host replaces ``{host}`` in the launcher, or else follows it."""
    words = shlex.split(launcher if "{host}" in launcher else launcher + " {host}")
    words = [word.replace("{host}", host) for word in words]
    is_ssh = os.path.basename(words[0]) == "ssh"  # it passes the command through a shell
    return [*words, *(map(shlex.quote, command) if is_ssh else command)]


class Agents:
    """``commands`` has the whole command line of each host's agent. Methods raise HostError."""

    def __init__(self, commands: dict[str, list[str]], log: IO[bytes] | None = None) -> None:
        self._launchers: dict[str, subprocess.Popen] = {}
        self._unread = dict.fromkeys(commands, b"")
        for host, command in commands.items():
            try:
                self._launchers[host] = subprocess.Popen(
                    command,
                    bufsize=0,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    start_new_session=True,
                )
            except OSError as error:
                self.close()
                raise HostError(f"{host}: cannot run {command[0]}: {error.strerror}") from error

    def call(self, function: str, calls: dict[str, list[dict]], timeout: float) -> dict[str, list]:
        """Makes each host's calls, given as keyword arguments, at once. Returns their results."""
        for host, launcher in self._launchers.items():
            request = {"function": function, "calls": calls[host], "timeout": timeout}
            assert launcher.stdin is not None
            with contextlib.suppress(BrokenPipeError):  # reading tells why
                launcher.stdin.write(json.dumps(request).encode() + b"\n")
        deadline = time.monotonic() + timeout + _GRACE
        results: dict[str, list] = {}
        waiting: dict[Any, str] = {
            launcher.stdout: host for host, launcher in self._launchers.items()
        }
        while waiting:
            readable, _, _ = select.select(waiting, [], [], max(deadline - time.monotonic(), 0))
            if not readable:
                raise HostError(f"{', '.join(waiting.values())}: no answer within {timeout:g} s")
            for output in readable:
                host = waiting[output]
                reply = self._take_reply(host, os.read(output.fileno(), 1 << 16))
                if reply is None:
                    continue
                if "error" in reply:
                    raise HostError(f"{host}: {reply['error']}")
                results[host] = reply["results"]
                del waiting[output]
        return {host: results[host] for host in self._launchers}

    def _take_reply(self, host: str, data: bytes) -> dict | None:
        if not data:
            launcher = self._launchers[host]
            with contextlib.suppress(subprocess.TimeoutExpired):
                launcher.wait(_GRACE)
            raise NoAgent(f"{host}: the launcher ended with status {launcher.returncode}")
        *lines, self._unread[host] = (self._unread[host] + data).split(b"\n")
        for line in lines:
            if reply := line.decode(errors="replace").partition(_REPLY)[2]:
                return json.loads(reply)
        return None

    def close(self) -> None:
        for launcher in self._launchers.values():
            assert launcher.stdin is not None
            launcher.stdin.close()
        deadline = time.monotonic() + _GRACE
        for launcher in self._launchers.values():
            try:
                launcher.wait(max(deadline - time.monotonic(), 0))
            except subprocess.TimeoutExpired:
                os.killpg(launcher.pid, signal.SIGKILL)
                launcher.wait()


def _run_call(function: Callable[..., Any], arguments: dict, result: Connection) -> None:
    os.setpgid(0, 0)  # so that the agent can also kill this process's children
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    try:
        result.send(
            function(**arguments)
        )  # it must fit into the pipe, which is read after the exit
    except Exception as error:
        traceback.print_exc()
        result.send(f"{type(error).__name__}: {error}".strip().partition("\n")[0][:500])
        os._exit(1)  # exit handlers could wait for the other ranks


def _answer(function: Callable[..., Any], calls: list[dict], timeout: float) -> dict:
    context = multiprocessing.get_context("fork")  # imports torch once per host
    pipes = [context.Pipe(duplex=False) for _ in calls]
    processes = [
        context.Process(target=_run_call, args=(function, arguments, sender))
        for arguments, (_, sender) in zip(calls, pipes, strict=True)
    ]
    for process in processes:
        process.start()
    deadline = time.monotonic() + timeout
    try:
        while True:
            statuses = [process.exitcode for process in processes]
            for index, status in enumerate(statuses):
                if status:
                    receiver = pipes[index][0]
                    cause = f": {receiver.recv()}" if status == 1 and receiver.poll() else ""
                    return {"error": f"local rank {index} ended with status {status}{cause}"}
            if None not in statuses:
                return {"results": [receiver.recv() for receiver, _ in pipes]}
            if time.monotonic() > deadline:
                late = statuses.index(None)
                return {"error": f"local rank {late} did not finish within {timeout:g} s"}
            if wait([sys.stdin.fileno()], timeout=0.1):
                sys.exit(1)  # the caller has ended
    finally:
        for process in processes:
            assert process.pid is not None
            process.kill()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.join(_GRACE)


def serve(functions: dict[str, Callable[..., Any]]) -> None:
    """The agent's main loop. The process must not have initialized CUDA, because it forks."""
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    # If the network fails, the input may never close.
    while wait([sys.stdin.fileno()], _IDLE_LIMIT) and (line := sys.stdin.readline()):
        request = json.loads(line)
        reply = _answer(functions[request["function"]], request["calls"], request["timeout"])
        print(f"\n{_REPLY}{json.dumps(reply)}", file=replies, flush=True)
