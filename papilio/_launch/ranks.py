"""Starts, restarts and stops the ranks of this node."""

import argparse
import contextlib
import signal
import time

from papilio._backend.runtime._notes import Note
from papilio._backend.runtime._status import EXIT_ALL_FAILED, EXIT_REFUSED, EXIT_SOME_FAILED
from papilio._launch import clock
from papilio._launch.child import DUMP_TIME, Child
from papilio._launch.hang_rules import Others
from papilio._launch.invited import InvitedJob
from papilio._launch.nodes.messages import Condition
from papilio._launch.open_job import FounderJob
from papilio._launch.output import describe_exit, say
from papilio._launch.processes import Processes
from papilio._launch.recovery.supervisor import Action, Supervisor
from papilio._launch.rendezvous import Rendezvous, Replaced
from papilio._launch.restarts import Restarts
from papilio._launch.stopping import Stopping

_LOOK = 0.25  # seconds that the launcher sleeps at most
_LOOK_AS_SPARE = 0.05


def launch(options: argparse.Namespace, rendezvous: Rendezvous | InvitedJob) -> int:
    """Returns the exit status; main thread only. Raises CannotStart."""
    with Processes(options, rendezvous) as processes:
        while True:
            if isinstance(rendezvous, Rendezvous) and rendezvous.is_spare:
                status = _wait_as_spare(rendezvous, processes, options.join_timeout)
                if status is not None:
                    return status
            with contextlib.suppress(Replaced):
                return Launcher(options, rendezvous, processes).run()
            processes.children.clear()


def _wait_as_spare(rendezvous: Rendezvous, processes: Processes, timeout: float) -> int | None:
    """Returns the exit status, or None once this node has a place."""
    rendezvous.become_spare()
    processes.spares.fill()
    while not processes.signals.stops:
        list(processes.inbox.take())  # of the ranks that it had before it was replaced
        processes.signals.notices.clear()
        if rendezvous.is_over:
            say("the job has ended, so this spare node exits")
            return 0
        if rendezvous.take_place(timeout):
            return None
        processes.await_event(_LOOK_AS_SPARE)
    return 128 + processes.signals.stops[0]


class Launcher:
    """Runs the ranks of one place. ``run()`` returns the exit status, or raises Replaced."""

    def __init__(
        self, options: argparse.Namespace, rendezvous: Rendezvous | InvitedJob, processes: Processes
    ) -> None:
        self.options = options
        self.children = processes.children
        self._processes = processes
        self._running = processes.running
        self._signals = processes.signals
        self._restarts = Restarts(rendezvous.ranks, options.restarts, rendezvous.has_all_ranks)
        self._stopping = Stopping(processes, options.grace, isinstance(rendezvous, InvitedJob))
        self._rendezvous = rendezvous
        self._cluster: Rendezvous | None = None  # if there are other nodes
        self._supervisor: Supervisor | None = None
        if isinstance(rendezvous, Rendezvous):
            self._supervisor = Supervisor(options, rendezvous)
            self._cluster = None if rendezvous.has_all_ranks else rendezvous
        self._store = self._cluster.store if self._cluster else None  # that the ranks know
        self._other_nodes: list[Condition] = []
        self._notes: set[Note] = set()  # of any rank
        self._makes_way = False  # for a spare node
        self._came_too_late = False
        self._has_left = False
        self._next_check = 0.0

    @property
    def _active_supervisor(self) -> Supervisor | None:
        """It restarts all ranks together, and then no rank restarts by itself."""
        return self._supervisor if self._supervisor and self._supervisor.is_active else None

    @property
    def _is_leaving(self) -> bool:
        return bool(self._signals.stops) or self._makes_way or self._came_too_late

    def _start(self, rank: int, rejoins: bool = False, restarts: int | None = None) -> None:
        if restarts is None:
            restarts = self.children[rank].restarts + 1
        variables = {
            "TORCHELASTIC_RESTART_COUNT": str(restarts),
            "RANK": str(rank),
            "LOCAL_RANK": str(rank - self._rendezvous.ranks.start),
            # A restarted rank takes the place of its predecessor (papilio.attach).
            "PAPILIO_REJOIN": "1" if rejoins else "0",
        }
        variables |= self._cluster.place_variables() if self._cluster else {}
        variables |= self._supervisor.variables if self._supervisor else {}
        arguments = self._supervisor.arguments if self._supervisor else []
        generation = self._cluster.generation if self._cluster else 0
        self._processes.start(rank, restarts, generation, variables, arguments)

    def _start_all(self) -> None:
        rendezvous = self._rendezvous
        self._restarts = Restarts(rendezvous.ranks, self.options.restarts, rendezvous.has_all_ranks)
        self._stopping.reset()
        for rank in rendezvous.ranks:
            self._start(rank, restarts=self._supervisor.restarts if self._supervisor else 0)
        self._processes.spares.fill()
        pids = [f"{c.rank} = pid {c.process.pid}" for c in self.children.values()]
        say(f"{rendezvous.summary}, ranks {', '.join(pids)}")

    def _read_notes(self) -> None:
        for rank, note in self._processes.inbox.take():
            self._notes.add(note)
            self.children[rank].notes.add(note)
            if self.children[rank].ended is None:
                self._restarts.on_note(rank, note)
                if self._supervisor:
                    self._supervisor.on_note(rank, note)

    def _reap(self, child: Child) -> None:
        status = child.poll()
        if status is None:
            return
        self._read_notes()
        self._processes.bury(child)
        refused = status == EXIT_REFUSED or (Note.REFUSED in child.notes and status != 0)
        if refused and isinstance(self._rendezvous, InvitedJob):
            return say(f"rank {child.rank} is not restarted, because the job refuses it")
        lifetime = clock.now() - child.started
        self._rendezvous.on_rank_ended(child.rank)
        restart = self._restarts.on_exit(child.rank, status, lifetime, time.monotonic())
        if self._supervisor:
            self._supervisor.on_exit(child.rank, status)
        supervisor = self._active_supervisor
        if status == 0 or (supervisor and supervisor.is_stopping):
            return
        if self._is_leaving:
            what = "; it was asked to stop"
        elif supervisor:
            what = ""
        elif restart:
            what = f"; restart {restart.number} of {self.options.restarts}"
            what += f" in {restart.pause:g} s" if restart.pause else ""
        else:
            others = len(self._running())
            few_others = {0: "; no other rank runs", 1: "; the other rank goes on"}
            what = few_others.get(others, f"; the other {others} go on")
        say(
            f"rank {child.rank} (pid {child.process.pid}): {describe_exit(status)} after "
            f"{lifetime:.1f} s{what}"
        )

    def _supervise(self, supervisor: Supervisor) -> None:
        running = self._running()
        match supervisor.look({child.rank: child.process.pid for child in running}):
            case Action.START if not self._is_leaving:
                self._start_all()
            case Action.TERMINATE:
                self._dump_stacks(supervisor.stalled_for)
                self._stopping.terminate()
            case Action.KILL:
                self._stopping.kill()

    def _dump_stacks(self, stalled_for: float) -> None:
        """If a collective has probably timed out, one of the remaining ranks has caused that."""
        late = [child for child in self._running() if stalled_for > 0.75 * child.record.timeout]
        if [child for child in late if child.dump_stacks()]:
            say(f"no step has ended for {stalled_for:.0f} s; the remaining ranks' stacks follow")
            time.sleep(DUMP_TIME)

    def _restart(self) -> None:
        if self._restarts.job_must_restart(bool(self._running())):
            assert self._supervisor is not None
            say(
                "no running rank has the job's state, so all ranks start again; they resume from "
                "the newest checkpoint if the script has one"
            )
            self._processes.kill_all()
            self._supervisor.on_job_restart()
            self._restarts.restart_job(time.monotonic())
        if due := self._restarts.take_due(time.monotonic()):
            if isinstance(self._rendezvous, FounderJob) and (why := self._rendezvous.data_fault()):
                return say(f"rank {', '.join(map(str, due))} is not restarted, because {why}")
            for rank, rejoins in due.items():
                self._start(rank, rejoins)
            self._processes.spares.fill()

    def _find_hangs(self) -> None:
        children = list(self.children.values())
        running = self._running()
        audible = {c.rank for c in children if c.ended is not None or not c.watch.is_silent}
        is_silent_elsewhere = self._rendezvous.has_all_ranks or (
            bool(self._other_nodes) and all(Condition.SILENT in node for node in self._other_nodes)
        )
        supervisor = self._supervisor
        have_failed = bool(supervisor and supervisor.has_losses)
        is_last = len(running) == 1 < len(children) and self._rendezvous.has_all_ranks
        have_ended = is_last or bool(supervisor and supervisor.is_ending)
        have_ended |= bool(self._cluster and self._cluster.is_over)
        nodes = [self._condition(), *self._other_nodes]
        are_waiting = any(Condition.WAITING in node for node in nodes)
        for child in running:
            are_silent = is_silent_elsewhere and audible <= {child.rank}
            child.look(Others(are_silent, are_waiting, have_failed, have_ended))

    @property
    def _is_saving(self) -> bool:
        supervisor = self._active_supervisor
        return self._stopping.is_saving or bool(supervisor and supervisor.is_saving)

    def _condition(self) -> Condition:
        running = self._running()
        members = [child for child in running if Note.MEMBER in child.notes]
        lacks_rank = self._restarts.has_given_up and Note.RECOVERS in self._notes
        facts = {
            Condition.COMPLETE: len(members) == len(self._rendezvous.ranks),
            Condition.OUT_OF_RESTARTS: lacks_rank,
            Condition.SILENT: running and all(child.watch.is_silent for child in running),
            Condition.SAVING: self._is_saving,
            Condition.WAITING: any(child.watch.is_waiting for child in running),
            Condition.LEAVING: self._is_leaving,
        }
        return Condition(sum(flag for flag, holds in facts.items() if holds))

    def _follow_nodes(self, cluster: Rendezvous) -> None:
        self._other_nodes = cluster.exchange_conditions(self._condition())
        if cluster.store != self._store:
            self._store = cluster.store
            self._move_ranks(*self._store)
        if self._is_leaving:
            return
        if cluster.should_make_way:
            say("a rank is out of restarts, so this node ends its others and makes way for a spare")
            self._makes_way = True
            self._stopping.terminate()
        has_trained = self._notes & {Note.MEMBER, Note.OTHER_BACKEND}
        if cluster.generation and not has_trained and cluster.is_over:
            say("the job has ended before the ranks of this spare node could enter it")
            self._came_too_late = True
            self._processes.kill_all()

    def _move_ranks(self, host: str, port: int) -> None:
        say(f"a spare has replaced the first node, so the store is now at {host}:{port}")
        for child in self._running():
            child.record.store = f"{host} {port}".encode()
            # torch would call the old address until its timeout.
            if not (child.notes or self._active_supervisor or self._is_leaving):
                self._processes.bury(child)
                self._start(child.rank, restarts=child.restarts)

    def _leave(self) -> None:
        """After SIGTERM, an unmodified script may first reach a checkpoint."""
        stops = self._signals.stops
        supervisor = self._active_supervisor
        self._stopping.begin()
        if supervisor and not self._has_left and stops == [signal.SIGTERM]:
            is_handled = any(child.handles_sigterm for child in self._running())
            if supervisor.postpones_stop(self._stopping.grace, is_handled):
                return self._supervise(supervisor)
        if self._supervisor:
            self._supervisor.leave([child.process.pid for child in self._running()])
        self._has_left = True
        self._stopping.forward_stops()

    def _has_work(self) -> bool:
        if self._running() or self._is_leaving:
            return bool(self._running())
        if supervisor := self._active_supervisor:
            return supervisor.status is None
        return self._restarts.next_due is not None

    def _next_due(self) -> float:
        times = [self._supervisor.next_look if self._supervisor and not self._has_left else None]
        if not (self._is_leaving or self._active_supervisor):
            times.append(self._restarts.next_due)
        return min(due for due in [self._next_check, *times] if due is not None)

    def _watch(self) -> None:
        """Until all ranks have ended."""
        while self._has_work():
            self._processes.await_event(self._next_due() - time.monotonic())
            if self._cluster:
                self._cluster.require_place()
            self._read_notes()
            for child in self._running():
                self._reap(child)
            self._stopping.forward_notices()
            if time.monotonic() >= self._next_check:
                self._next_check = time.monotonic() + _LOOK
                self._find_hangs()
                if self._cluster:
                    self._follow_nodes(self._cluster)
            if self._is_leaving:
                self._leave()
            elif self._supervisor:
                self._supervise(self._supervisor)
            if not (self._is_leaving or self._active_supervisor):
                self._restart()
            saves_elsewhere = any(Condition.SAVING in node for node in self._other_nodes)
            self._stopping.kill_stragglers(self._is_saving or saves_elsewhere)

    def run(self) -> int:
        supervisor = self._supervisor
        stops = self._signals.stops
        with contextlib.ExitStack() as stack:
            if supervisor:
                stack.callback(supervisor.close)
            stack.callback(self._processes.kill_all)
            if not supervisor or supervisor.begin(lambda: stops):
                self._start_all()
            self._watch()
            if self._came_too_late:  # what rank 0 does after the training has then not been done
                return EXIT_SOME_FAILED if 0 in self._rendezvous.ranks else 0
            self._processes.spares.close()
            status = self._summary()
            if supervisor:
                supervisor.finish(status, was_stopped=bool(stops))
            # A node that fails by itself exits at once, so that its scheduler can restart it.
            if status == 0 or (supervisor and supervisor.status is not None):
                self._rendezvous.finish(self._stopping.grace, lambda: stops)
            elif stops and self._cluster:
                self._cluster.outstay_leaving_nodes(lambda: stops[1:])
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
        keeps_going = self.options.keep_going and not self._makes_way
        if failed == 0 or (keeps_going and failed < len(self.children)):
            if isinstance(self._rendezvous, InvitedJob) and Note.FINISHED in self._notes:
                self._rendezvous.announce_end(has_checkpoints=Note.CHECKPOINTS in self._notes)
            return 0
        return EXIT_ALL_FAILED if failed == len(self.children) else EXIT_SOME_FAILED
