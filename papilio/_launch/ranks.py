"""Starts, restarts and stops the ranks of this node."""

import argparse
import contextlib
import os
import secrets
import signal
import time

from papilio._backend.runtime import _snapshot_memory, _step_table
from papilio._backend.runtime._notes import Note
from papilio._backend.runtime._status import (
    EXIT_ALL_FAILED,
    EXIT_REFUSED,
    EXIT_SOME_FAILED,
    CannotStart,
)
from papilio._backend.runtime._step_table import StepTable
from papilio._launch import clock
from papilio._launch.child import DUMP_TIME, Child
from papilio._launch.hang_rules import Others
from papilio._launch.invited import InvitedJob
from papilio._launch.nodes.messages import Condition
from papilio._launch.open_job import FounderJob
from papilio._launch.output import describe_exit, say
from papilio._launch.processes import Processes
from papilio._launch.recovery import flags
from papilio._launch.recovery.coordinator import Limits
from papilio._launch.recovery.disk import Disk, Superseded
from papilio._launch.recovery.policy import Action, Policy
from papilio._launch.recovery.supervisor import Supervisor
from papilio._launch.recovery.watcher import Watcher
from papilio._launch.rendezvous import Rendezvous, Replaced
from papilio._launch.stopping import Stopping

_LOOK = 0.25  # seconds that the launcher sleeps at most
_LOOK_AS_SPARE = 0.05
_LONGEST_LEASE = 15.0  # seconds; a scheduler may replace a node before --node-timeout


def launch(options: argparse.Namespace, rendezvous: Rendezvous | InvitedJob) -> int:
    """Returns the exit status; main thread only. Raises CannotStart."""
    with Processes(options, rendezvous) as processes:
        while True:
            if isinstance(rendezvous, Rendezvous) and rendezvous.is_spare:
                status = _wait_as_spare(rendezvous, processes, options.join_timeout)
                if status is not None:
                    return status
            try:
                return Launcher(options, rendezvous, processes).run()
            except Superseded as error:
                assert isinstance(rendezvous, Rendezvous)
                _await_replacement(rendezvous, processes, str(error))
            except Replaced:
                pass
            processes.children.clear()


def _await_replacement(rendezvous: Rendezvous, processes: Processes, why: str) -> None:
    """A successor that still runs will call. Raises CannotStart otherwise."""
    say(why)
    deadline = clock.now() + rendezvous.placement.node_timeout
    while not rendezvous.is_spare:
        if processes.signals.stops or clock.now() > deadline:
            raise CannotStart("this node has been replaced; start it again as a spare node")
        list(processes.inbox.take())
        processes.await_event(_LOOK_AS_SPARE)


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


def _supervisor_for(
    options: argparse.Namespace, rendezvous: Rendezvous | InvitedJob, table: StepTable
) -> Supervisor:
    limits = Limits(options.restarts, len(rendezvous.ranks), keep_going=options.keep_going)
    if isinstance(rendezvous, InvitedJob):
        return Supervisor(Policy(clock.now(), "", rendezvous.ranks, limits), table, None, None, say)
    placement, name = rendezvous.placement, secrets.token_hex(8)
    limits = limits._replace(
        nodes=placement.nodes,
        fewest_nodes=placement.fewest_nodes or placement.nodes,
        pattern=options.checkpoints,
        checkpoint_wait=options.checkpoint_wait,
        node_wait=options.join_timeout,
        last_call=options.last_call,
    )
    generation = rendezvous.generation
    policy = Policy(clock.now(), name, rendezvous.place, limits, bool(generation))
    watcher = None
    if options.checkpoints and rendezvous.place == 0:
        job = f"{placement.description} at {placement.address}:{placement.port}"
        disk = Disk(options.checkpoints, job if placement.nodes > 1 else name, generation)
        watcher = Watcher(options.checkpoints, disk, flags.names_checkpoint(options), say)
    lease = min(placement.node_timeout / 2, _LONGEST_LEASE) if placement.nodes > 1 else 0.0
    return Supervisor(policy, table, watcher, rendezvous, say, lease=lease)


class Launcher:
    """Runs the ranks of one place. ``run()`` returns the exit status. It raises Replaced, or
    Superseded if the checkpoints' lock shows that first."""

    def __init__(
        self, options: argparse.Namespace, rendezvous: Rendezvous | InvitedJob, processes: Processes
    ) -> None:
        self.options = options
        self.children = processes.children
        self._processes = processes
        self._running = processes.running
        self._signals = processes.signals
        self._stopping = Stopping(processes, options.grace, isinstance(rendezvous, InvitedJob))
        self._rendezvous = rendezvous
        self._table = StepTable.create(watches_checkpoints=bool(options.checkpoints))
        self._memory = _snapshot_memory.Memory()
        self._supervisor = _supervisor_for(options, rendezvous, self._table)
        self._policy = self._supervisor.policy
        self._cluster: Rendezvous | None = None  # if there are other nodes
        if isinstance(rendezvous, Rendezvous) and not rendezvous.has_all_ranks:
            self._cluster = rendezvous
        self._store = self._cluster.store if self._cluster else None  # that the ranks know
        self._other_nodes: list[Condition] = []
        self._notes: set[Note] = set()  # of any rank
        self._makes_way = False  # for a spare node
        self._came_too_late = False
        self._has_left = False
        self._next_check = 0.0

    @property
    def _is_leaving(self) -> bool:
        return bool(self._signals.stops) or self._makes_way or self._came_too_late

    def _start(self, rank: int, restarts: int, rejoins: bool = False) -> None:
        order, options = self._policy.order, self.options
        variables = {
            "TORCHELASTIC_RESTART_COUNT": str(restarts),
            "RANK": str(rank),
            "LOCAL_RANK": str(rank - self._policy.ranks.start),
            # A restarted rank takes the place of its predecessor (papilio.attach).
            "PAPILIO_REJOIN": "1" if rejoins else "0",
        }
        if isinstance(self._rendezvous, Rendezvous):
            counts_steps = order.restarts or options.backend
            variables[_step_table.VARIABLE] = self._table.path if counts_steps else ""
        variables[_snapshot_memory.VARIABLE] = ""
        if isinstance(self._rendezvous, Rendezvous) and order.restarts:
            ranks = self._policy.ranks
            variables |= self._memory.variables_for(rank, ranks, len(order.places) * len(ranks))
        variables |= self._cluster.place_variables(order.places) if self._cluster else {}
        arguments = flags.resume_arguments(options, order.checkpoint)
        generation = self._cluster.generation if self._cluster else 0
        self._processes.start(rank, restarts, generation, variables, arguments)

    def _start_all(self) -> None:
        order = self._policy.order
        if order.checkpoint and not flags.matches(self.options.checkpoints, order.checkpoint):
            raise CannotStart(
                f"the first node resumes from {order.checkpoint!r}, which does not match this "
                "node's --checkpoints; give all nodes the same flags"
            )
        if order.checkpoint and not os.path.exists(order.checkpoint):
            say(
                f"the first node resumes from {order.checkpoint}, which this node does not see. "
                "Unless rank 0 sends its state to the others, their training begins anew; put the "
                "checkpoints on storage that all nodes share"
            )
        counts = [child.restarts + 1 for child in self.children.values()]
        restarts = max([0, order.attempt.number - 1, *counts])
        self.children.clear()
        self._stopping.reset()
        for rank in self._policy.ranks:
            self._start(rank, restarts)
        self._processes.spares.fill()
        pids = [f"{c.rank} = pid {c.process.pid}" for c in self.children.values()]
        say(f"{self._rendezvous.summary}, ranks {', '.join(pids)}")

    def _start_due(self) -> None:
        why = self._rendezvous.data_fault() if isinstance(self._rendezvous, FounderJob) else None
        due = self._policy.take_due(clock.now(), may_start=not why)
        if why:
            return say(f"rank {', '.join(map(str, due))} is not restarted, because {why}")
        for rank in due:
            self._start(rank, self.children[rank].restarts + 1, rejoins=True)
        self._processes.spares.fill()

    def _read_notes(self) -> None:
        for rank, note in self._processes.inbox.take():
            if child := self.children.get(rank):
                self._notes.add(note)
                child.notes.add(note)
                if child.ended is None:
                    self._supervisor.on_note(rank, note)

    def _reap(self, child: Child) -> None:
        status = child.poll()
        if status is None:
            return
        self._read_notes()
        self._processes.bury(child)
        refused = status == EXIT_REFUSED or (Note.REFUSED in child.notes and status != 0)
        if refused and isinstance(self._rendezvous, InvitedJob):
            self._supervisor.on_exit(clock.now(), child.rank, status, is_final=True)
            return say(f"rank {child.rank} is not restarted, because the job refuses it")
        lifetime = clock.now() - child.started
        restart = self._supervisor.on_exit(clock.now(), child.rank, status)
        self._rendezvous.on_rank_ended(child.rank)
        if status == 0 or self._policy.is_stopping:
            return
        if self._is_leaving:
            what = "; it was asked to stop"
        elif self._policy.follows_orders:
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

    def _supervise(self) -> None:
        match self._supervisor.look(clock.now(), [child.process.pid for child in self._running()]):
            case Action.START_ALL:
                self._start_all()
            case Action.START_DUE:
                self._start_due()
            case Action.TERMINATE:
                self._dump_stacks(clock.now() - self._supervisor.stepped_at)
                self._stopping.terminate()
            case Action.KILL:
                self._stopping.kill()

    def _dump_stacks(self, stalled_for: float) -> None:
        """If a collective has probably timed out, one of the remaining ranks has caused that."""
        late = [child for child in self._running() if stalled_for > 0.75 * child.record.timeout]
        if [child for child in late if child.dump_stacks()]:
            say(f"no step has ended for {stalled_for:.0f} s; the remaining ranks' stacks follow")
            time.sleep(DUMP_TIME)

    def _find_hangs(self) -> None:
        children = list(self.children.values())
        running = self._running()
        audible = {c.rank for c in children if c.ended is not None or not c.watch.is_silent}
        is_silent_elsewhere = self._rendezvous.has_all_ranks or (
            bool(self._other_nodes) and all(Condition.SILENT in node for node in self._other_nodes)
        )
        have_failed = bool(self._policy.lost)
        is_last = len(running) == 1 < len(children) and self._rendezvous.has_all_ranks
        have_ended = is_last or self._policy.order.is_ending
        have_ended |= bool(self._cluster and self._cluster.is_over)
        nodes = [self._condition(), *self._other_nodes]
        are_waiting = any(Condition.WAITING in node for node in nodes)
        for child in running:
            are_silent = is_silent_elsewhere and audible <= {child.rank}
            child.look(Others(are_silent, are_waiting, have_failed, have_ended))

    @property
    def _is_saving(self) -> bool:
        return self._stopping.is_saving or self._supervisor.is_saving(clock.now())

    def _condition(self) -> Condition:
        running = self._running()
        members = [child for child in running if Note.MEMBER in child.notes]
        facts = {
            Condition.COMPLETE: len(members) == len(self._rendezvous.ranks),
            Condition.OUT_OF_RESTARTS: self._policy.has_given_up,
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
            say("a rank is out of restarts, so this node ends and makes way for a spare node")
            self._makes_way = True
            self._stopping.terminate()
        has_trained = self._notes & {Note.MEMBER, Note.OTHER_BACKEND}
        is_left_out = self._policy.order.attempt.number and not self._policy.ranks
        is_late = is_left_out or (cluster.generation and not has_trained)
        if is_late and cluster.is_over and self._policy.status is None:
            say("the job has ended before the ranks of this node could enter it")
            self._came_too_late = True
            self._processes.kill_all()

    def _move_ranks(self, host: str, port: int) -> None:
        say(f"a spare node has replaced the first one, so the store is now at {host}:{port}")
        for child in self._running():
            child.record.store = f"{host} {port}".encode()
            # torch would call the old address until its timeout.
            if not (child.notes or self._policy.follows_orders or self._is_leaving):
                self._processes.bury(child)
                self._start(child.rank, child.restarts)

    def _leave(self) -> None:
        """After SIGTERM, an unmodified script may first reach a checkpoint."""
        stops = self._signals.stops
        self._stopping.begin()
        if not self._has_left and stops == [signal.SIGTERM]:
            is_handled = any(child.handles_sigterm for child in self._running())
            if self._supervisor.postpones_stop(clock.now(), self._stopping.grace, is_handled):
                return
        self._supervisor.leave()
        self._has_left = True
        self._stopping.forward_stops()

    def _watch(self) -> None:
        """Until all ranks have ended."""
        self._supervise()
        while self._policy.has_work:
            now = clock.now()
            self._processes.await_event(self._supervisor.next_look(now) - now)
            if self._cluster:
                self._cluster.require_place()
            self._read_notes()
            if Note.RECOVERS in self._notes or self._policy.report.step:
                self._processes.on_training()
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
            self._supervise()
            saves_elsewhere = any(Condition.SAVING in node for node in self._other_nodes)
            self._stopping.kill_stragglers(self._is_saving or saves_elsewhere)

    def run(self) -> int:
        stops = self._signals.stops
        with contextlib.ExitStack() as stack:
            stack.callback(self._memory.close)
            stack.callback(self._table.close)
            stack.callback(self._supervisor.close)
            stack.callback(self._processes.kill_all)
            self._watch()
            if self._came_too_late:  # what rank 0 does after the training has then not been done
                return EXIT_SOME_FAILED if 0 in self._rendezvous.ranks else 0
            self._processes.spares.close()
            status = self._summary()
            if stops and self._cluster:
                self._cluster.outstay_leaving_nodes(lambda: stops[1:])
            is_quiet = self._cluster is None or self._cluster.have_others_stopped
            self._supervisor.finish(status, is_quiet)
            # A node that fails by itself exits at once, so that its scheduler can restart it.
            if status == 0 or self._policy.status is not None:
                self._rendezvous.finish(self._stopping.grace, lambda: stops)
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
        if self._policy.status is not None:
            return self._policy.status
        keeps_going = self.options.keep_going and not self._makes_way
        if not (failed or keeps_going) and self._policy.has_lacked_ranks:
            say("the training has ended without a rank that has exited early; see --keep-going")
            return EXIT_SOME_FAILED
        if failed == 0 or (keeps_going and failed < len(self.children)):
            if isinstance(self._rendezvous, InvitedJob) and Note.FINISHED in self._notes:
                self._rendezvous.announce_end(has_checkpoints=Note.CHECKPOINTS in self._notes)
            return 0
        return EXIT_ALL_FAILED if failed == len(self.children) else EXIT_SOME_FAILED
