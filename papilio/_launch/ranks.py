"""Starts, restarts and stops the ranks of this node.

One thread waits in one place for the ranks' output, for signals and for child exits.
"""

import argparse
import contextlib
import ctypes
import dataclasses
import os
import selectors
import signal
import subprocess
import sys
import time

from papilio._backend.runtime import _launched
from papilio._backend.runtime._notes import Inbox, Note
from papilio._backend.runtime._status import (
    EXIT_ALL_FAILED,
    EXIT_REFUSED,
    EXIT_SOME_FAILED,
    CannotStart,
)
from papilio._launch import signals
from papilio._launch.arguments import GRACE, GRACE_TO_SAVE
from papilio._launch.first_code import FirstCode
from papilio._launch.invited import InvitedJob
from papilio._launch.open_job import FounderJob
from papilio._launch.output import Pipe, describe_exit, ready, say
from papilio._launch.recovery.supervisor import Action, Supervisor
from papilio._launch.rendezvous import Rendezvous
from papilio._launch.restarts import Restarts
from papilio._launch.spare_pool import SPARE_SCRIPT, SparePool

_PR_SET_PDEATHSIG = 1


@dataclasses.dataclass
class _Child:
    rank: int
    process: subprocess.Popen
    started: float  # time.monotonic()
    restarts: int = 0
    refused: bool = False
    ended: float | None = None
    pipes: list = dataclasses.field(default_factory=list)

    def signal(self, number: int) -> None:
        """To the rank and to the processes it started (they share its process group)."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, number)


class Launcher:
    """Starts and watches the ranks. ``run()`` returns the exit status; main thread only."""

    def __init__(self, options: argparse.Namespace, rendezvous: Rendezvous | InvitedJob) -> None:
        self.options = options
        self.children: dict[int, _Child] = {}
        self._signals = signals.Signals()
        self._inbox = Inbox()
        self._restarts = Restarts(rendezvous.ranks, options.restarts, rendezvous.has_all_ranks)
        self._selector = selectors.DefaultSelector()
        self._libc = ctypes.CDLL(None)  # loaded before any fork
        self._rendezvous = rendezvous
        self._shared = rendezvous.environment() | {
            "TORCHELASTIC_MAX_RESTARTS": str(options.restarts),
            "PYTHONUNBUFFERED": "1",
        }
        if len(rendezvous.ranks) > 1:  # as under torchrun, so that they do not compete for cores
            self._shared.setdefault("OMP_NUM_THREADS", "1")
        if options.new_data:
            self._shared["PAPILIO_NEW_DATA"] = "1"
        if options.backend:
            self._shared[_launched.BACKEND] = options.backend
        self._supervisor: Supervisor | None = None
        if isinstance(rendezvous, Rendezvous):
            self._supervisor = Supervisor(options, rendezvous)
        self._first_code: FirstCode | None = None  # an open job runs its published files
        if options.restarts and not isinstance(rendezvous, FounderJob):
            self._first_code = FirstCode(None if options.module else options.script)
        self._kill_at: float | None = None  # ranks that were told to end
        self._notes: set[Note] = set()  # of any rank
        self._spares = SparePool(
            options.spares, lambda: self._spawn({"PAPILIO_REJOIN": "1"}, spare=True)
        )

    @property
    def _active_supervisor(self) -> Supervisor | None:
        """It restarts all ranks together, and then no rank restarts by itself."""
        return self._supervisor if self._supervisor and self._supervisor.is_active else None

    @property
    def _resume_arguments(self) -> list[str]:
        return self._supervisor.arguments if self._supervisor else []

    def _variables_of(self, rank: int, restarts: int, rejoins: bool) -> dict[str, str]:
        return self._inbox.variables_for(rank) | {
            "TORCHELASTIC_RESTART_COUNT": str(restarts),
            "RANK": str(rank),
            "LOCAL_RANK": str(rank - self._rendezvous.ranks.start),
            # A restarted rank takes the place of its predecessor (papilio.attach).
            "PAPILIO_REJOIN": "1" if rejoins else "0",
        }

    def _in_child(self, parent: int) -> None:
        """Between fork and exec: a launcher that is killed takes its ranks along."""
        self._libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(128 + signal.SIGKILL)  # it died before the request was in place

    def _spawn(self, variables: dict[str, str], spare: bool = False) -> subprocess.Popen:
        python = [sys.executable, *([SPARE_SCRIPT] if spare else [])]
        if (isinstance(self._rendezvous, FounderJob) or "PYTHONPATH" in variables) and not spare:
            python += [SPARE_SCRIPT, "--now"]
        script = [*(["-m"] if self.options.module else []), self.options.script]
        parent = os.getpid()
        return subprocess.Popen(
            python + script + self.options.arguments + ([] if spare else self._resume_arguments),
            env=self._shared | variables,
            stdin=subprocess.PIPE if spare else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
            # A group of its own: Ctrl-C on the terminal reaches it through us only, once.
            start_new_session=True,
            preexec_fn=lambda: self._in_child(parent),
        )

    def _start(self, rank: int, rejoins: bool = False, restarts: int | None = None) -> None:
        if restarts is None:
            restarts = self.children[rank].restarts + 1
        variables = self._variables_of(rank, restarts, rejoins)
        is_restart = rank in self.children
        earlier_code = self._first_code.variables() if self._first_code and is_restart else {}
        try:
            # A spare has started without the earlier code.
            process = None if earlier_code else self._spares.take(variables, self._resume_arguments)
            process = process or self._spawn(variables | earlier_code)
        except (OSError, subprocess.SubprocessError) as error:
            raise CannotStart(f"rank {rank} cannot be started: {error}") from None
        child = _Child(rank, process, time.monotonic(), restarts)
        self.children[rank] = child
        for file, sink in ((process.stdout, sys.stdout), (process.stderr, sys.stderr)):
            assert file is not None
            os.set_blocking(file.fileno(), False)
            pipe = Pipe(rank, file, sink)
            child.pipes.append(pipe)
            self._selector.register(file, selectors.EVENT_READ, pipe)

    def _start_all(self) -> None:
        rendezvous = self._rendezvous
        self._restarts = Restarts(rendezvous.ranks, self.options.restarts, rendezvous.has_all_ranks)
        self._kill_at = None
        for rank in rendezvous.ranks:
            self._start(rank, restarts=self._supervisor.restarts if self._supervisor else 0)
        self._spares.fill()
        pids = [f"{c.rank} = pid {c.process.pid}" for c in self.children.values()]
        say(f"{rendezvous.summary}, ranks {', '.join(pids)}")

    def _running(self) -> list:
        return [child for child in self.children.values() if child.ended is None]

    def _close(self, pipe: Pipe) -> None:
        self._selector.unregister(pipe.file)
        pipe.file.close()

    def _bury(self, child: _Child) -> None:
        child.ended = time.monotonic()
        child.signal(signal.SIGKILL)  # what it left running would hold devices and pipes
        child.process.wait()
        # Its last words come before the news of its end.
        for pipe in child.pipes:
            if pipe.file.closed:
                continue
            while ready(pipe.file) and pipe.read():
                pass
            self._close(pipe)

    def _read_notes(self) -> None:
        for rank, note in self._inbox.take():
            self._notes.add(note)
            self.children[rank].refused |= note is Note.REFUSED
            if self.children[rank].ended is None:
                self._restarts.on_note(rank, note)
                if self._supervisor:
                    self._supervisor.on_note(rank, note)

    def _reap(self, child: _Child) -> None:
        status = child.process.poll()
        if status is None:
            return
        self._read_notes()
        self._bury(child)
        refused = status == EXIT_REFUSED or (child.refused and status != 0)
        if refused and isinstance(self._rendezvous, InvitedJob):
            return say(f"rank {child.rank} is not restarted, because the job refuses it")
        lifetime = time.monotonic() - child.started
        self._rendezvous.on_rank_ended(child.rank)
        restart = self._restarts.on_exit(child.rank, status, lifetime, time.monotonic())
        if self._supervisor:
            self._supervisor.on_exit(child.rank, status)
        supervisor = self._active_supervisor
        if status == 0 or (supervisor and supervisor.is_stopping):
            return
        if self._signals.stops:
            what = "; as told"
        elif supervisor:
            what = ""
        elif restart:
            what = f"; restart {restart.number} of {self.options.restarts}"
            what += f" in {restart.pause:g} s" if restart.pause else ""
        else:
            others = len(self._running())
            what = f"; the other {others} go on" if others else "; it was the last one"
        say(
            f"rank {child.rank} (pid {child.process.pid}): {describe_exit(status)} after "
            f"{lifetime:.1f} s{what}"
        )

    def _supervise(self, supervisor: Supervisor) -> None:
        running = self._running()
        match supervisor.look({child.rank: child.process.pid for child in running}):
            case Action.START:
                self._start_all()
            case Action.TERMINATE:
                self._kill_at = time.monotonic() + self._grace
                for child in running:
                    child.signal(signal.SIGTERM)
                    child.signal(signal.SIGCONT)
            case Action.KILL:
                for child in running:
                    child.signal(signal.SIGKILL)

    def _restart(self) -> None:
        if self._restarts.job_must_restart(bool(self._running())):
            assert self._supervisor is not None
            say(
                "no running rank has the job's state, so all ranks start again; they resume from "
                "the newest checkpoint if the script has one"
            )
            for child in self._running():
                self._bury(child)
            self._supervisor.on_job_restart()
            self._restarts.restart_job(time.monotonic())
        if due := self._restarts.take_due(time.monotonic()):
            if isinstance(self._rendezvous, FounderJob) and (why := self._rendezvous.data_fault()):
                return say(f"rank {', '.join(map(str, due))} is not restarted, because {why}")
            for rank, rejoins in due.items():
                self._start(rank, rejoins)
            self._spares.fill()

    @property
    def _grace(self) -> float:
        if self.options.grace is not None:
            return self.options.grace
        is_ctrl_c = self._signals.stops[:1] == [signal.SIGINT]
        return GRACE_TO_SAVE if is_ctrl_c and isinstance(self._rendezvous, InvitedJob) else GRACE

    def _stop_ranks(self) -> None:
        """Forwards the first signal; the second one kills."""
        running, stops = self._running(), self._signals.stops
        received = signal.Signals(stops[-1])
        sent = signal.Signals(signals.for_ranks(received)) if len(stops) == 1 else signal.SIGKILL
        if len(stops) > 1:
            say(f"received {received.name} again, killing {len(running)} ranks")
        else:
            form = "" if sent == received else f" as {sent.name}"
            say(
                f"received {received.name}, passed on to {len(running)} ranks{form}; any rank "
                f"still running after {self._grace:g} s (--grace), or at a second signal, "
                "is killed"
            )
        for child in running:
            child.signal(sent)
            child.signal(signal.SIGCONT)

    def _forward_notices(self) -> None:
        """A rank without a handler would die of the signal, and so would its helper processes."""
        while self._signals.notices:
            number, running = self._signals.notices.pop(0), self._running()
            handlers = [one for one in running if signals.is_handled(one.process.pid, number)]
            for child in handlers:
                child.process.send_signal(number)
            say(
                f"received {signal.Signals(number).name}, passed on to the {len(handlers)} of "
                f"{len(running)} ranks that handle it"
            )

    def _await_event(self, until: float | None) -> None:
        left = None if until is None else max(0.0, until - time.monotonic())
        for key, _ in self._selector.select(left):
            if key.fileobj is self._inbox:
                self._read_notes()
            elif key.data is None:
                os.read(key.fd, 4096)  # a signal arrived
            elif not key.data.read():
                self._close(key.data)

    def _has_work(self) -> bool:
        if self._running() or self._signals.stops:
            return bool(self._running())
        if supervisor := self._active_supervisor:
            return supervisor.status is None
        return self._restarts.next_due is not None

    def _next_due(self) -> float | None:
        times = [self._kill_at]
        if not self._signals.stops:
            times.append(self._supervisor.next_look if self._supervisor else None)
            times.append(None if self._active_supervisor else self._restarts.next_due)
        return min((due for due in times if due is not None), default=None)

    def _watch(self) -> None:
        """Until all ranks have ended."""
        handled = 0
        stops = self._signals.stops
        while self._has_work():
            self._await_event(self._next_due())
            self._spares.reap()
            for child in self._running():
                self._reap(child)
            self._forward_notices()
            if not stops and self._supervisor:
                self._supervise(self._supervisor)
            if not stops and not self._active_supervisor:
                self._restart()
            if len(stops) > handled:
                handled = len(stops)
                if self._supervisor:
                    self._supervisor.leave()
                self._stop_ranks()
                if handled == 1:
                    self._kill_at = time.monotonic() + self._grace
            if self._kill_at is not None and time.monotonic() >= self._kill_at:
                self._kill_stragglers()

    def _kill_stragglers(self) -> None:
        self._kill_at = None
        if running := self._running():
            names = ", ".join(str(child.rank) for child in running)
            say(
                f"ranks still running after {self._grace:g} s, killed: {names} "
                "(--grace gives them longer)"
            )
        for child in running:
            child.signal(signal.SIGKILL)

    def run(self) -> int:
        supervisor = self._supervisor
        stops = self._signals.stops
        with contextlib.ExitStack() as stack:
            wakeup = stack.enter_context(self._signals.caught())
            stack.enter_context(self._selector).register(wakeup, selectors.EVENT_READ)
            self._selector.register(stack.enter_context(self._inbox), selectors.EVENT_READ)
            if supervisor:
                stack.callback(supervisor.close)
            if self._first_code:
                stack.callback(self._first_code.close)
            try:
                starts = supervisor.begin(lambda: stops) if supervisor else True
                self._shared |= supervisor.variables if supervisor else {}
                if starts:
                    self._start_all()
                self._watch()
            finally:
                for child in self._running():
                    child.signal(signal.SIGKILL)
                    child.process.wait()
                self._spares.close()
            status = self._summary()
            if supervisor:
                supervisor.finish(status, was_stopped=bool(stops))
            # A node that fails by itself exits at once, so that its scheduler can restart it.
            if status == 0 or (supervisor and supervisor.status is not None):
                self._rendezvous.finish(self._grace, lambda: stops)
        return status

    def _summary(self) -> int:
        failed = 0
        for child in sorted(self.children.values(), key=lambda c: c.rank):
            assert child.ended is not None
            status = child.process.returncode
            failed += status != 0
            say(
                f"rank {child.rank}: {describe_exit(status)}, {child.ended - child.started:.1f} s"
                + (f", restarts {child.restarts}" if child.restarts else "")
            )
        if self._signals.stops:
            if isinstance(self._rendezvous, InvitedJob):
                say("this host has left the job; run the same command to return")
            return 128 + self._signals.stops[0]
        if self._supervisor and self._supervisor.status is not None:
            return self._supervisor.status
        if failed == 0 or (self.options.keep_going and failed < len(self.children)):
            if isinstance(self._rendezvous, InvitedJob) and Note.FINISHED in self._notes:
                self._rendezvous.announce_end(has_checkpoints=Note.CHECKPOINTS in self._notes)
            return 0
        return EXIT_ALL_FAILED if failed == len(self.children) else EXIT_SOME_FAILED
