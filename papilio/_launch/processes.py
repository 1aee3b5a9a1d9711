"""Creates the processes of this node, and passes on their output.

One thread waits in one place for that output, for notes, for signals and for child exits.
"""

import argparse
import contextlib
import ctypes
import os
import selectors
import signal
import subprocess
import time
from collections.abc import Sequence

from papilio import _native, _proc
from papilio._backend.runtime import _launched, _step_table
from papilio._backend.runtime._heartbeat import Record
from papilio._backend.runtime._notes import Inbox
from papilio._backend.runtime._status import CannotStart
from papilio._launch import clock, command
from papilio._launch.child import Child
from papilio._launch.first_code import FirstCode
from papilio._launch.hang_rules import Watch
from papilio._launch.invited import InvitedJob
from papilio._launch.logs import Logs, show_recorded_error
from papilio._launch.open_job import FounderJob
from papilio._launch.output import Pipe, ready
from papilio._launch.rendezvous import Rendezvous
from papilio._launch.signals import Signals
from papilio._launch.spare_pool import SPARE_SCRIPT, SparePool

_PR_SET_PDEATHSIG = 1
_POLL = 0.005  # seconds


class Processes(contextlib.ExitStack):
    """Main thread only. No process outlives the context."""

    def __init__(self, options: argparse.Namespace, rendezvous: Rendezvous | InvitedJob) -> None:
        super().__init__()
        self.children: dict[int, Child] = {}  # the newest process of each rank
        self.signals = Signals()
        self._options = options
        self._is_founder = isinstance(rendezvous, FounderJob)
        self._watches_scripts = bool(options.restarts) and isinstance(rendezvous, Rendezvous)
        self._libc = ctypes.CDLL(None)  # loaded before any fork
        self._records: dict[int, int] = {}  # the descriptors of the running ranks
        self._shared = rendezvous.environment() | {
            "TORCHELASTIC_MAX_RESTARTS": str(options.restarts),
            "PYTHONUNBUFFERED": "1",
            "ROLE_NAME": options.role,
        }
        self._shared["ROLE_WORLD_SIZE"] = self._shared["WORLD_SIZE"]
        self._logs = Logs(options, len(rendezvous.ranks))
        if len(rendezvous.ranks) > 1:  # as under torchrun, so that they do not compete for cores
            self._shared.setdefault("OMP_NUM_THREADS", "1")
        if options.new_data:
            self._shared["PAPILIO_NEW_DATA"] = "1"
        if options.backend:
            self._shared[_launched.BACKEND] = options.backend
        self._first_code: FirstCode | None = None  # an open job runs its published files
        if options.restarts and not self._is_founder:
            is_file = not (options.module or options.no_python)
            self._first_code = FirstCode(options.script if is_file else None)
            self.callback(self._first_code.close)
        self.inbox = self.enter_context(Inbox())
        self._selector = self.enter_context(selectors.DefaultSelector())
        self._selector.register(self.enter_context(self.signals.caught()), selectors.EVENT_READ)
        self._selector.register(self.inbox, selectors.EVENT_READ)
        self.spares = SparePool(options.spares, self._spawn_spare)
        self.callback(self.spares.close)
        self.callback(self.kill_all)

    def _in_child(self, parent: int) -> None:
        """Between fork and exec: a launcher that is killed takes its ranks along."""
        self._libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(128 + signal.SIGKILL)  # it died before the request was in place

    def _spawn_spare(self) -> subprocess.Popen:
        # The import of Papilio must see that steps will be counted. The path comes with the rank.
        steps = {_step_table.VARIABLE: "later"} if self._watches_scripts else {}
        return self._spawn({"PAPILIO_REJOIN": "1"} | steps, spare=True)

    def _spawn(
        self, variables: dict[str, str], arguments: Sequence[str] = (), spare: bool = False
    ) -> subprocess.Popen:
        wrapper = [SPARE_SCRIPT] if spare else []
        if (self._is_founder or "PYTHONPATH" in variables) and not spare:
            wrapper = [SPARE_SCRIPT, "--now"]
        parent = os.getpid()
        return subprocess.Popen(
            [*command.program(self._options, wrapper), *arguments],
            env=self._shared | variables,
            stdin=subprocess.PIPE if spare else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
            # A group of its own: Ctrl-C on the terminal reaches it through us only, once.
            start_new_session=True,
            preexec_fn=lambda: self._in_child(parent),
        )

    def start(
        self,
        rank: int,
        restarts: int,
        generation: int,
        variables: dict[str, str],
        arguments: Sequence[str],
    ) -> None:
        """``generation`` is not 0 on a node that has replaced another. Raises CannotStart."""
        is_restart = restarts or generation
        earlier_code = self._first_code.variables() if self._first_code and is_restart else {}
        arguments = command.arguments(self._options, variables["LOCAL_RANK"], arguments)
        environment = self._shared | variables
        try:
            routes = [self._logs.route(environment, name) for name in ("stdout", "stderr")]
            variables = variables | self._logs.variables(environment) | {"ROLE_RANK": str(rank)}
            descriptor = self._records[rank] = _native.keys().memfd_create("papilio-heartbeat")
            os.ftruncate(descriptor, ctypes.sizeof(Record))
            record = Record.of(descriptor)
            record.generation = generation
            path = _proc.path_of(descriptor)
            variables = variables | self.inbox.variables_for(rank, path)
            # A spare has started without the earlier code.
            process = None if earlier_code else self.spares.take(variables, arguments)
            process = process or self._spawn(variables | earlier_code, arguments)
        except (OSError, subprocess.SubprocessError) as error:
            raise CannotStart(f"rank {rank} cannot be started: {error}") from None
        watch = Watch(rank, self._options.hang_timeout, self._watches_scripts)
        child = self.children[rank] = Child(rank, process, record, restarts, watch)
        child.error_file = None if routes[1].console else variables.get("TORCHELASTIC_ERROR_FILE")
        for file, route in zip((process.stdout, process.stderr), routes, strict=True):
            assert file is not None
            os.set_blocking(file.fileno(), False)
            pipe = Pipe(file, route)
            child.pipes.append(pipe)
            self._selector.register(file, selectors.EVENT_READ, pipe)

    def on_training(self) -> None:
        if self._first_code is not None:
            self._first_code.settle(has_begun=True)

    def running(self) -> list[Child]:
        return [child for child in self.children.values() if child.ended is None]

    def _close_pipe(self, pipe: Pipe) -> None:
        self._selector.unregister(pipe.file)
        pipe.file.close()
        pipe.route.close()

    def bury(self, child: Child) -> None:
        child.ended = clock.now()
        child.kill()  # what it left running would hold devices and pipes
        while child.poll() is None:
            time.sleep(_POLL)
        os.close(self._records.pop(child.rank))
        # Its last words come before the news of its end.
        for pipe in child.pipes:
            if pipe.file.closed:
                continue
            while ready(pipe.file) and pipe.read():
                pass
            self._close_pipe(pipe)
        if child.error_file:
            show_recorded_error(child.rank, child.error_file)

    def kill_all(self) -> None:
        for child in self.running():
            child.kill()
        for child in self.running():
            self.bury(child)

    def await_event(self, seconds: float) -> None:
        """The caller must then empty the inbox."""
        for key, _ in self._selector.select(max(0.0, seconds)):
            if key.fileobj is self.inbox:
                continue
            if key.data is None:
                os.read(key.fd, 4096)  # a signal arrived
            elif not key.data.read():
                self._close_pipe(key.data)
        self.spares.reap()
