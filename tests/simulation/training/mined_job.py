"""Runs audited DiLoCo jobs with real validators and miners, in virtual time.

Only the backend, the connections, the model, the format of checkpoints and the arithmetic of a
replay are fakes. A seed decides the members, their faults and their lies. With a single job, it
prints the log.
"""

import argparse
import asyncio
import collections
import concurrent.futures
import contextlib
import copy
import functools
import gc
import io
import pathlib
import random
import secrets
import signal
import sys
import tempfile
import time
import traceback
import types
import weakref

import fake_disk
import fake_network
import lies
import marked_model
import mined_plan
import surroundings
import torch
import virtual_time
from fake_group import PATIENCE, Term, no_followers
from mined_plan import Event, Loss
from mined_process import Process
from pay_oracle import Oracle, read_ledger
from virtual_time import current_host

from papilio import _diloco_api, _native
from papilio._backend.group import group
from papilio._diloco.rounds import training
from papilio._diloco.rounds.averaging import Averaging
from papilio._internet import entrance
from papilio._job import job
from papilio._job.audits import auditor as gradient_auditor
from papilio._job.checkpoints import checkpoint_files, write, writer
from papilio._job.transfer import sync
from papilio._ledger.agreement import Agreement
from papilio._membership.invitations import invitation
from papilio._miners.replay import replayable, spool
from papilio._miners.replay.replayer import Replayer
from papilio._miners.transport.wire import Connection
from papilio._miners.validator import auditor
from papilio._state import companions, rng

_LIMIT = 400.0  # virtual seconds
_PROCESSOR_LIMIT = 8  # seconds, after which a thread is taken to spin


class World:
    def __init__(self, seed, plan, folder):
        random.seed(seed)  # for the product's own draws
        self.random = random.Random(f"job {seed}")
        self.plan = plan
        self.scheduler = virtual_time.Scheduler()
        self.failures = []
        self.log = [str(plan)]
        self.counts = collections.Counter({"jobs": 1, plan.ending.value: 1})
        self.oracle = Oracle(self)
        self.members = range(plan.validators + len(plan.miners))
        self.disks = [fake_disk.Disk(folder / str(member)) for member in self.members]
        self.latest = {}  # the processes, by member
        self.starts = collections.Counter()
        self.processes = {}  # those with a slot, by record
        self.links = {}
        self.terms = {}
        self.donations = {}
        self.rounds = 0
        self.runs = 1
        self.stop = None  # the fault for which all validators are stopping
        self.last = None  # the validator that has ended its loop most recently
        self._folder = str(folder)
        self._averages = set()
        self._newest_ledger = (0, {})  # its size and its accounts

    def note(self, kind, text):
        self.counts[kind] += 1
        self.log.append(f"{self.scheduler.now:7.3f} {text.replace(self._folder, '')}")

    def require(self, condition, text, *values):
        if not condition:
            self.failures.append(text % values)

    def run(self):
        for member in self.members:
            miner = self.plan.miner(member)
            delay = miner.arrival + 0.05 if miner else 3 * (member >= self.plan.founders)
            self._start_later(member, delay)
        signal.signal(signal.SIGVTALRM, self._on_spin)
        signal.setitimer(signal.ITIMER_VIRTUAL, _PROCESSOR_LIMIT, 1)
        try:
            self.scheduler.run(lambda: self.failures or self._is_over(), _LIMIT)
        except Exception as error:
            self.note("errors", traceback.format_exc(limit=-8))
            self.require(False, "a thread has raised %r", error)
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        self.require(self.failures or self._is_over(), "the job does not end")
        if not self.failures:
            self.oracle.judge(self.last)
        result = copy.copy(self.failures), copy.copy(self.log), copy.copy(self.counts)
        self.scheduler.close()
        group._parts.clear()
        return result

    def _on_spin(self, number, frame):
        self.require(False, "a thread computes without end")
        raise AssertionError("the job has used up its processor time")

    def _is_over(self):
        return self.last and not self._validators()

    def _validators(self):
        return [process for process in self.latest.values() if process.alive and not process.miner]

    def _start_later(self, member, delay):
        def start():
            runs = member in self.latest and self.latest[member].alive
            if not (runs or self.last or (self.stop and not self.plan.miner(member))):
                process = self.latest[member] = Process(self, member)
                self.note("starts", f"{process.record} starts")
                if self.plan.floods and process.miner and process.miner.lies:
                    process.flood()

        self.scheduler.call_later(delay, start)

    # The processes call these.

    def found(self, first):
        if not self.terms:
            processes = {rank: self.processes[first.records[rank]] for rank in first.members}
            live = {rank: process for rank, process in processes.items() if process.alive}
            self.terms[1] = Term(self, first, live)

    def on_average(self, process, inputs):
        process.rounds += 1
        if (average := (process.group.term, process.group.index)) not in self._averages:
            self._averages.add(average)
            self.rounds += 1
            self.oracle.on_average(process, inputs)
            for fault in self.plan.faults:
                if fault.round == self.oracle.rounds_with_miners - 1:
                    self.scheduler.call_later(fault.delay, functools.partial(self._strike, fault))

    def on_end_of_loop(self, process):
        self.note("ends", f"{process.record} has ended its loop")
        process.has_ended_loop = True
        if not (self.stop or process.fault):
            self.last = process
            for other in self._validators():
                if not other.group:  # it would begin a new run
                    other.kill()

    def on_exit(self, process):
        fault = process.fault
        if process.miner:
            if fault and not fault.returns:
                self.oracle.on_departure(process.member)
            elif fault or self.stop or process.run < self.runs:
                self._start_later(process.member, 3 * self.random.random())
            return
        if self.last:
            candidates = [process] * process.has_ended_loop + [self.last]
            self.last = max(candidates, key=lambda ended: _size(ended.disk))
            return
        if _size(process.disk) >= self._newest_ledger[0]:
            self._newest_ledger = (_size(process.disk), read_ledger(process.disk.ledger))
        if fault and fault.loss != Loss.NOTHING and self.random.random() < 0.8:
            self.note(f"lost {fault.loss.value}", f"{process.record} loses its {fault.loss.value}")
            process.disk.lose(fault.loss, self.random)
        if self.stop and not self._validators():
            self._restart()
        elif fault and fault.returns:
            self._start_later(process.member, 4 * self.random.random())

    # Faults.

    def _restart(self):
        newest = max(self.disks[: self.plan.validators], key=_size)
        self.oracle.on_stop(self._newest_ledger[1], read_ledger(newest.ledger))
        self._newest_ledger = (0, {})
        self.stop = None
        self.terms = {}
        self.runs += 1
        for member in range(self.plan.validators):
            self._start_later(member, 1 + self.random.random())

    def _strike(self, fault):
        process = self.latest.get(fault.member)
        holders = [other for other in self._validators() if other.holds_job]
        is_absent = fault.member is not None and not (process and process.alive)
        if self.last or self.stop or is_absent or not holders:
            return
        stops = fault.event in (Event.INTERRUPT, Event.KILL)
        if stops and (process is None or holders == [process]):
            self.note(f"{fault.event.value} of the job", f"{fault.event.value}: all validators")
            self.stop = fault
            for validator in self._validators():
                delay = self.random.choice((0, 0, 2)) * self.random.random() * validator.holds_job
                self.scheduler.call_later(delay, functools.partial(self._stop, validator, fault))
            return
        role = "miner" if process.miner else "validator"
        self.note(f"{fault.event.value} of a {role}", f"{fault.event.value}: {process.record}")
        until = self.scheduler.now + 4 * PATIENCE * self.random.random()
        if stops:
            self._stop(process, fault)
        elif fault.event == Event.FULL_DISK:
            process.disk.fill(until, self.random)
        elif fault.event == Event.DAMAGE:
            process.disk.damage_evidence(self.random)
        elif fault.event == Event.CUT:
            process.cut_connections()
        elif fault.event == Event.MISSED_RESULT:
            process.miss_result()
        elif holders != [process] or self.plan.validators == 1:
            process.frozen_until = until
            process.rounds = 0  # it may be evicted

    def _stop(self, process, fault):
        process.fault = fault
        process.interrupt() if fault.event == Event.INTERRUPT else process.kill()


def _size(disk):
    return disk.ledger.stat().st_size if disk.ledger.exists() else 0


def _forging(add_line):
    def add_forged_line(agreement, attempt, own):
        process = current_host()
        world = process.world
        if own and own["miners"] and process.member == world.plan.forger:
            changes = ({"id": "invitation 99"}, {"verified": 10**6}, {"convicted": "has cheated"})
            forged = own["miners"][0] | world.random.choice(changes)
            if len(process.group.term.live.keys() - process.group.miners()) > 2:
                own = own | {"miners": [forged, *own["miners"][1:]]}
                world.note("forged reports", f"{process.record} reports {forged}")
        return add_line(agreement, attempt, own)

    return add_forged_line


def _stable_hash(connection):
    """The order of a set of connections must not depend on their addresses in memory."""
    if "hash" not in vars(connection):
        connection.hash = random.getrandbits(32)
    return connection.hash


def _observed(own_average):
    """The oracle checks the inputs of each average, also those of a validator that is alone."""

    def average(averaging):
        process = current_host()
        values = averaging._weights.values.copy()
        process.world.on_average(process, {averaging._membership.rank: values})
        return own_average(averaging)

    return average


def fakes():
    seeded = types.SimpleNamespace(
        randbits=random.getrandbits, token_hex=lambda size: random.randbytes(size).hex()
    )
    replacements = [
        (group.Group, "of", staticmethod(lambda _=None: current_host().group)),
        (job, "Followers", lambda _, busy_limit, find: no_followers(busy_limit)),
        (_diloco_api, "require_attachable", lambda _: None),
        (_diloco_api, "_watch_shutdown", lambda: None),
        (companions, "instances", lambda *_, **__: []),  # it would find the other members' objects
        (rng, "global_state", dict),
        (rng, "seed_global", lambda seed: None),
        (job.Job, "back_up", lambda _: None),
        (torch.compiler, "disable", lambda function: function),
        (entrance, "_LISTEN", 3.0),
        (training, "CatchUp", lambda *_: None),
        (sync, "Donor", marked_model.Donor),
        (sync, "receive", marked_model.receive),
        (writer, "Draft", marked_model.Draft),
        (writer, "_SMALL", 0),
        (write, "_at_exit", lambda action: lambda: None),
        (checkpoint_files, "read", marked_model.read_checkpoint),
        (spool.Spool, "write", fake_disk.unless_full(spool.Spool.write)),
        (replayable, "_loads_randomly", lambda order: False),
        (Averaging, "_own_average", _observed(Averaging._own_average)),
        (Replayer, "run", marked_model.run_replay),
        (Agreement, "add_line", _forging(Agreement.add_line)),
        (invitation, "read", lambda path: current_host().invitation),
        (_native.keys(), "TlsContext", fake_network.PlainSession),
        (asyncio, "new_event_loop", fake_network.EventLoop),
        (concurrent.futures._base, "threading", virtual_time.threading),
        (Connection, "__hash__", _stable_hash),
        (auditor, "secret", random),
        (gradient_auditor, "secret", random),
        *surroundings.everywhere("secrets", secrets, seeded),
    ]
    return surroundings.replaced(replacements)


def run_job(seed, fuzzes=False, plan=None):
    """Returns the failures, the log, and how often each kind of event has happened."""
    finalizers = set(weakref.finalize._registry)
    gc.disable()  # or else finalizers would run at moments that depend on the earlier jobs
    try:
        with (
            tempfile.TemporaryDirectory(prefix="papilio-simulation-", dir="/dev/shm") as folder,
            contextlib.redirect_stderr(io.StringIO()),
        ):
            return World(seed, plan or mined_plan.plan_of(seed, fuzzes), pathlib.Path(folder)).run()
    finally:
        for finalizer in weakref.finalize._registry.keys() - finalizers:
            finalizer.detach()  # those of killed processes would keep the whole job in memory
        virtual_time.Scheduler()  # takes the events of the coroutines that are collected
        gc.collect(0)
        gc.enable()


def simulate(seeds, fuzzes=False):
    """Returns the first failure, or None, and how often each kind of event has happened."""
    totals = collections.Counter()
    for seed in seeds:
        failures, _, counts = run_job(seed, fuzzes)
        totals += counts
        if failures:
            return f"seed {seed}: {failures[0]}", totals
    return None, totals


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=2000, help="the number of jobs")
    parser.add_argument("--fuzz", action="store_true", help="let miners send arbitrary values")
    options = parser.parse_args()
    totals = collections.Counter()
    torch.set_num_threads(1)
    with fakes():
        for seed in range(options.first, options.first + options.count):
            failures, log, counts = run_job(seed, options.fuzz)
            totals += counts + collections.Counter({"failed jobs": bool(failures)})
            if options.count == 1:
                print(*log, sep="\n")
            if failures:
                print(f"seed {seed}: {failures[0]}", flush=True)
    seconds = time.process_time()
    fields = [kind for kind in totals if kind.startswith("lies in")]
    print(", ".join(f"{kind}: {totals[kind]}" for kind in sorted(totals.keys() - fields)))
    print(f"Miners have lied in {len(fields)} of {len(lies.FIELDS)} fields.")
    print(f"{totals['failed jobs']} of {totals['jobs']} jobs failed in {seconds:.0f} s.")
    return bool(totals["failed jobs"])


if __name__ == "__main__":
    sys.exit(main())
