"""Runs the launcher's recovery in virtual time, with real files and scripts that are generators.

    simulated_launch.py [--first SEED] [--count N]     with --count 1, it prints the log

Only the processes, the network and the copying thread are simulated.
"""

import argparse
import collections
import contextlib
import os
import pathlib
import random
import sys
import tempfile
from unittest import mock

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "support"))

import saving_habits
from saving_habits import NOTES, Promises, Script, plan_of

from papilio._backend.runtime._step_table import StepTable
from papilio._launch.recovery import files, flags
from papilio._launch.recovery.coordinator import Limits
from papilio._launch.recovery.disk import Disk
from papilio._launch.recovery.policy import Action, Policy
from papilio._launch.recovery.supervisor import Supervisor
from papilio._launch.recovery.watcher import Watcher

TICK = 0.05  # seconds, like the two below
GRACE = 30.0
NODE_TIMEOUT = 3.0


class SlowDisk(Disk):
    """A copy takes one or two looks, and ends with its launcher."""

    def __init__(self, world):
        super().__init__(world.plan.pattern, "job")
        self.work = None
        self._world = world

    def _in_background(self, work):
        self.work = work

    @property
    def is_busy(self):
        return self.work is not None

    def wait(self):
        work, self.work = self.work, None
        if work:
            work()

    def being_written(self, paths, pids):
        names = [f"{name}/" for process in pids for name in process.script.open_files]
        return {path for path in paths if any(name.startswith(f"{path}/") for name in names)}


class Process:
    def __init__(self, node, rank, peers, size, checkpoint):
        self.rank = rank
        self.status = None
        self.calls = 0  # the collectives that it has entered
        self._node = node
        self._world = world = node.world
        self._peers = peers  # by rank
        self._size = size
        self._steps = 0
        self.script = Script(world.plan, rank, size, self._log, world.touch)
        self._threads = [self._follow(self.script.run(checkpoint), is_main=True)]
        peers[rank] = self

    def _log(self, kind, value):
        self._world.on_event(self.rank, kind, value)

    def end(self, status):
        if self.status is None:
            self.status = status
            self.script.open_files.clear()

    def advance(self):
        for thread in list(self._threads):
            if self.status is None and next(thread, "ended") == "ended":
                self._threads.remove(thread)

    def _sleep(self, seconds):
        end = self._world.now + seconds
        while self._world.now < end:
            self._world.is_active = True
            yield

    def _collective(self):
        """Returns whether it has lacked a rank."""
        self.calls += 1
        peers = self._peers.values()
        while len(peers) < self._size or any(
            peer.status is None and peer.calls < self.calls for peer in peers
        ):
            yield
        return any(peer.calls < self.calls for peer in peers)

    def _pause(self, is_news=False):
        table = self._node.table
        if self.rank == 0 and (is_news or table.wants_pauses):
            table.pause()
            while table.is_paused:
                yield

    def _step(self):
        """As _StepCounter in _launched.py reports it."""
        table = self._node.table
        yield from self._sleep(0.15)
        if self.rank == 0 and self._steps:
            yield from self._pause()
            table.set_tick(0, 2 * self._steps + 1)
            yield
        has_lacked = yield from self._collective()
        self._steps += 1
        was_lacking = 0 < table.lacking_step(self.rank) == self._steps - 1
        if has_lacked:
            table.set_lacking_step(self.rank, self._steps)
        for peer in [one for one in self._peers.values() if one.calls < self.calls]:
            table.miss(peer.rank, self._steps)
        if self._peers[0].calls < self.calls:
            self.end(143)
            yield
        if has_lacked and not was_lacking:
            yield from self._pause(is_news=True)
        table.set_tick(self.rank, 2 * self._steps)
        yield from self._pause()

    def _follow(self, generator, is_main=False):
        if is_main:
            yield from self._sleep(0.3)
        while True:
            self._world.is_active = True
            try:
                command, *values = next(generator)
            except StopIteration as stop:
                return self.end(stop.value) if is_main else None
            if command == "moment":
                self._world.on_moment(self._node, self)
                yield
            elif command == "sleep":
                yield from self._sleep(*values)
            elif command == "thread":
                self._threads.append(self._follow(*values))
            elif command == "join":
                while len(self._threads) > 1:
                    yield
            elif command == "step":
                yield from self._step()
            elif (yield from self._collective()) and (command == "evaluate" or self.calls == 1):
                return self.end(1)


class Node:
    """One launcher, with the part of ranks.py that carries out the actions."""

    def __init__(self, world, place):
        plan = world.plan
        self.world = world
        self.place = place
        self.status = None
        self.signalled_at = None
        self.processes = []
        self.sent = collections.deque(maxlen=4)  # its latest messages
        self.ended_at = None
        self.table = StepTable.create(watches_checkpoints=True)
        self._has_left = self._is_copy_due = False
        self._disk = SlowDisk(world)
        fewest = 1 if plan.is_elastic else plan.nodes
        limits = Limits(plan.restarts, plan.nproc, plan.nodes, fewest, plan.pattern, last_call=3.0)
        policy = Policy(world.now, str(world.draw.random()), place, limits)
        watcher = None if place else Watcher(plan.pattern, self._disk, not plan.searches, self._say)
        self.supervisor = Supervisor(policy, self.table, watcher, self, self._say, lambda: 0.0)

    def _say(self, text):
        self.world.say(f"node {self.place}: {text}")

    def _heard(self, other):
        """The others' messages arrive late, and their death is noticed even later."""
        if other.status is not None:
            delay = NODE_TIMEOUT if other.status < 0 else 0.0
            if self.world.now >= other.ended_at + delay:
                return other.sent[-1] if other.supervisor.policy.status is not None else None
        return other.sent[0]

    def news(self):
        others = {node.place: node for node in self.world.nodes if node is not self and node.sent}
        heard = {place: self._heard(node) for place, node in others.items()}
        if self.place:
            return {}, heard.get(0) and heard[0][1]
        return {place: message and message[0] for place, message in heard.items()}, None

    def publish(self, report, order):
        self.sent.append((report, order))

    def renew(self):
        running = [p for node in self.world.nodes for p in node.processes if p.status is None]
        assert not running, "the ranks restart beside running ones"

    def _stop_ranks(self, status):
        for process in self.processes:
            process.end(status)

    def _start_all(self):
        policy = self.supervisor.policy
        order, plan = policy.order, self.world.plan
        assert not order.checkpoint or flags.matches(plan.pattern, order.checkpoint)
        assert order.attempt.number <= plan.restarts + 1 or plan.nodes > 1, "too many restarts"
        peers = self.world.attempts.setdefault(order.attempt, {})
        size = len(order.places) * plan.nproc
        if policy.ranks[0] in peers:  # the others have gone on, so these cannot enter
            peers, size = {}, size + 1
        self.processes = [Process(self, r, peers, size, order.checkpoint) for r in policy.ranks]

    def look(self):
        now, supervisor = self.world.now, self.supervisor
        if self._disk.is_busy and (self._is_copy_due or self.world.draw.random() < 0.7):
            self._disk.wait()
        self._is_copy_due = self._disk.is_busy
        for process in [one for one in self.processes if one.status is not None]:
            self.processes.remove(process)
            supervisor.on_exit(now, process.rank, process.status)
        is_signalled = self.signalled_at is not None and not self._has_left
        if is_signalled and (
            now > self.signalled_at + GRACE or not supervisor.postpones_stop(now, GRACE, False)
        ):
            self._has_left = True
            supervisor.leave()
            self._stop_ranks(-15)
        action = supervisor.look(now, self.processes)
        if action is Action.START_ALL:
            self._start_all()
        elif action is not None:
            self._stop_ranks(-15 if action is Action.TERMINATE else -9)
        if not supervisor.policy.has_work:
            status = 143 if self.signalled_at is not None else supervisor.policy.status
            is_quiet = not any(node.processes for node in self.world.nodes)
            supervisor.finish(status, is_quiet)
            self.end(status)

    def end(self, status):
        self._stop_ranks(-9)
        self.processes = []
        self.status, self.ended_at = status, self.world.now
        self.supervisor.close()
        self.table.close()


class World:
    def __init__(self, seed):
        self.plan = plan_of(seed)
        self.draw = random.Random(seed)
        self.now = 0.0
        self.is_active = False
        self.nodes = []
        self.attempts = {}
        self.log = [str(self.plan)]
        self.promises = Promises(self.plan)
        self._faults = list(self.plan.faults)
        self._moments = 0
        self._touches = 0
        self._output = ""  # since the first node's launcher has started
        self._pending = []  # the time, kind and node of faults that hit a launcher

    def say(self, text):
        self.log.append(f"{self.now:7.2f} {text}")
        self._output += f"{text}\n"

    def touch(self, file):
        self._touches += 1
        os.utime(file, ns=(0, int((1e9 + self.now) * 1e6) * 1000 + 1000 * self._touches))

    def on_event(self, rank, kind, value):
        if kind != "step" or rank == 0:
            self.log.append(f"{self.now:7.2f} rank {rank}: {kind} {value}")
        self.promises.on_event(rank, kind, value)

    def _fire(self, kind, rank):
        self.say(f"FAULT {kind} of rank {rank}")
        size = self.plan.nodes * self.plan.nproc
        self.promises.on_event(rank, "fault", saving_habits.newest_step(self.plan, size))

    def on_moment(self, node, process):
        if not self._faults or self._faults[0].rank != process.rank:
            return
        self._moments += 1
        if self._moments < self._faults[0].moment:
            return
        self._moments = 0
        kind = self._faults.pop(0).kind
        if kind in saving_habits.RANK_FAULTS:
            status = process.script.status_after(kind, self.promises.is_intact)
            self._fire(kind, process.rank)
            process.end(status)
        else:
            self._pending.append((self.now + self.draw.choice([0, 0, 0.2, 1]), kind, node))

    def _hit_launchers(self):
        for due, kind, node in [one for one in self._pending if one[0] <= self.now]:
            self._pending.remove((due, kind, node))
            victims = self.nodes if self.draw.random() < 0.5 else [node]
            for victim in [one for one in victims if one.status is None]:
                self._fire(kind, victim.place * self.plan.nproc)
                if kind == "power":
                    victim.end(-9)
                elif victim.signalled_at is None:
                    victim.signalled_at = self.now

    def _tick(self, idle):
        self.now += TICK if idle < 20 else 20 * TICK
        self._hit_launchers()
        actors = [process.advance for node in self.nodes for process in node.processes]
        self.draw.shuffle(actors)
        for act in actors:
            if self.draw.random() < 0.9:
                act()
        for node in self.nodes:
            if node.status is None and self.draw.random() < 0.8:
                node.look()

    def run(self):
        """The user or a scheduler starts each launcher again until the job has finished."""
        NOTES.parent.mkdir()
        NOTES.write_text("mine")
        self.nodes = [Node(self, place) for place in range(self.plan.nodes)]
        launches, idle, returns = 1, 0, {}
        while self.nodes[0].status != 0:
            self.is_active = False
            self._tick(idle)
            idle = 0 if self.is_active else idle + 1
            assert self.now < 2000 and launches < 8, "the job does not end"
            for node in self.nodes:
                if node.status in (None, 0):
                    continue
                if self.now < returns.setdefault(node, self.now + self.draw.choice([0.5, 2, 8])):
                    continue
                if node.place == 0:
                    launches += 1
                    self._relaunch(node.status)
                self.say(f"node {node.place} has ended with {node.status}, and starts again")
                self.nodes[node.place] = Node(self, node.place)
        self.promises.on_end(0, self._output)

    def _relaunch(self, status):
        self.promises.on_end(status, self._output)
        is_stuck = self.promises.is_stuck
        saving_habits.follow_advice(self.plan, status, self._output, is_stuck, self.touch)
        self._output = ""


def simulate(seed):
    """Returns the world. An AssertionError has its log."""
    world = World(seed)
    files._content.cache_clear()
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as folder,
        contextlib.chdir(folder),
        mock.patch("time.sleep"),
    ):
        try:
            world.run()
        except AssertionError as error:
            raise AssertionError("\n".join([f"seed {seed}: {error}", *world.log])) from None
        finally:
            for node in world.nodes:
                if node.status is None:
                    node.end(-9)
    return world


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--count", type=int, default=10_000)
    options = parser.parse_args()
    failures = faults = starts = 0
    for seed in range(options.first, options.first + options.count):
        try:
            world = simulate(seed)
        except AssertionError as error:
            failures += 1
            print(error if options.count == 1 else str(error).partition("\n")[0], flush=True)
            continue
        faults += world.promises.faults
        starts += world.promises.starts
        if options.count == 1:
            print(*world.log, sep="\n")
    print(f"{failures} of {options.count} runs have failed; {faults} faults, {starts} starts")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
