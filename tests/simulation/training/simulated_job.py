"""Runs a job with invitations from its founding to its end, with the real training layer.

Only the backend, the links, the tensors, the disk and time are fakes. A seed decides the members,
their speeds, their deaths and freezes, and the miners' lies. To see one job's log, run

    .venv/bin/python tests/simulation/training/simulated_job.py SEED
"""

import collections
import contextlib
import copy
import dataclasses
import functools
import random
import re
import sys
import traceback
import types

import fake_links
import fake_state
import surroundings
import virtual_time
from fake_group import PATIENCE, FakeGroup, Term, no_followers

from papilio._backend.group import group as real_group
from papilio._diloco.records import Rule
from papilio._diloco.rounds.host import Host
from papilio._diloco.rounds.loops import DiLoCoLoops
from papilio._diloco.rounds.member import Member
from papilio._diloco.rounds.miners import Miners
from papilio._diloco.rounds.roles import Validator
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._elastic.loops import SyncLoops
from papilio._elastic.training import SyncTraining
from papilio._errors import Evicted, QuorumLost
from papilio._internet.entrance import Entrance
from papilio._job.attachment import Attachment
from papilio._job.audits import accounts
from papilio._job.job import Job
from papilio._job.settings import Settings
from papilio._job.transfer import sync
from papilio._job.upkeep import termination
from papilio._ledger import ledger
from papilio._ledger.chain import Chain
from papilio._membership.discovery import start
from papilio._membership.links import link_discovery
from papilio._membership.membership import Membership

_LIMIT = 300.0  # virtual seconds
_BUSY_TIMEOUT = 4.0
_EARLIER_RUN = -1  # the seed of the job whose ledger some latecomers bring


@dataclasses.dataclass
class Plan:
    slots: int
    founders: int
    anchor: int  # a validator that never fails, so that the job can end
    miners: set
    liars: set
    samples: int
    batch: int
    epochs: int
    diloco: bool
    ledger: bool
    calm: bool  # no member dies or freezes
    unequal: bool = False  # the members' batches

    @classmethod
    def draw(cls, draw):
        slots = draw.choice((2, 3, 3, 4))
        founders = draw.randint(max(1, slots - 2), slots)
        anchor = draw.randrange(founders)
        miners = {rank for rank in range(1, slots) if rank != anchor and draw.random() < 0.4}
        liars = {rank for rank in sorted(miners) if draw.random() < 0.6}
        batch, epochs = draw.choice((1, 2)), draw.choice((1, 1, 1, 2))
        samples = draw.randint(3 * slots, 5 * slots) * batch // epochs + draw.randrange(batch)
        kinds = (draw.random() < share for share in (0.5, 0.15, 0.1, 0.4))
        plan = cls(slots, founders, anchor, miners, liars, samples, batch, epochs, *kinds)
        # DiLoCo's miners are clients, and have a simulation of their own.
        return dataclasses.replace(plan, miners=set(), liars=set()) if plan.diloco else plan


class World:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.plan = Plan.draw(self.random)
        if seed == _EARLIER_RUN:
            self.plan = Plan(1, 1, 0, set(), set(), 16, 1, 1, diloco=True, ledger=True, calm=True)
        self.scheduler = virtual_time.Scheduler()
        self.processes, self.links, self.terms, self.donations = {}, {}, {}, {}
        self.failures, self.log, self.counts = [], [], collections.Counter()
        self.decisions, self.disks = {}, {}
        self.running = 0
        self.over = False  # an honest member has ended its loop
        self.final = None

    def note(self, kind, text):
        self.counts[kind] += 1
        self.log.append((self.scheduler.now, text))

    def require(self, condition, text, *values):
        if not condition:
            self.failures.append(text % values)

    def agree(self, process, subject, decision):
        """All honest members must report the same decision on a subject."""
        if not process.lies:
            first = self.decisions.setdefault(subject, decision)
            text = "%s has decided %.80s on %s, but another member %.80s"
            self.require(first == decision, text, process.record, decision, subject, first)

    def found(self, first):
        if not self.terms:
            live = {rank: self.processes[first.records[rank]] for rank in first.members}
            self.terms[1] = Term(self, first, {r: one for r, one in live.items() if one.alive})
            for rank in range(self.plan.founders, self.plan.slots):
                self.start(rank, 1.5 * self.random.random())
        self.require(first == self.terms[1].view, "a second run was founded beside the first")

    def start(self, rank, delay):
        self.running += 1
        self.scheduler.call_later(delay, lambda: Process(self, rank))

    def run(self):
        for rank in range(self.plan.founders):
            self.start(rank, 0.2 * self.random.random())
        self.scheduler.run(lambda: self.failures or not self.running, _LIMIT)
        if not self.failures:
            self._judge()
        failures = list(self.failures)
        self.scheduler.close()
        real_group._parts.clear()
        return failures

    def _judge(self):
        plan = self.plan
        alive = [record for record, one in self.processes.items() if one.alive]
        self.require(not alive, "the run does not end for %s", alive)
        counted = collections.Counter(self.final or ())
        twice = [sample for sample, count in counted.items() if count > 1]
        # A synchronous step cannot tell whether the batch of a lost member has counted. A shard
        # continues before that batch, and other data after it. A liar may drop its share.
        losses = 0 if plan.diloco else self.counts["evictions"] + self.counts["deaths"]
        by_shard = self.counts["shards"]
        repeats = 3 * losses if by_shard else 0
        self.require(len(twice) <= repeats, "the samples %s have counted twice", twice)
        if not plan.liars and not losses:
            everything = {(e, sample) for e in range(plan.epochs) for sample in range(plan.samples)}
            missing = everything - counted.keys()
            named = self._skipped_samples()
            is_named = collections.Counter(sample for _, sample in missing) <= named
            self.require(counted.keys() <= everything and is_named, "%s never counted", missing)

    def _skipped_samples(self):
        """From the third loss on, each one may cost the step at which the member was lost."""
        prefix = f"validator {self.plan.anchor}.0: the samples "
        lines = (text for _, text in self.log if text.startswith(prefix))
        names = [text.removeprefix(prefix).partition(" are skipped")[0] for text in lines]
        losses = sum(self.counts[kind] for kind in ("deaths", "evictions"))
        self.require(len(names) <= max(0, losses - 2), "%d losses have cost %s", losses, names)
        named = collections.Counter()
        for name in names:
            samples = list(map(int, re.findall(r"\d+", name.replace("the end", "3"))))
            if "shard" in name:
                first, last, shard = samples
                samples = range(4 * shard, 4 * shard + 4)[first : last + 1]
            named.update(samples)
        return named


class Process(virtual_time.Host):
    def __init__(self, world, rank):
        super().__init__()
        plan, draw = world.plan, world.random
        self.world, self.rank, self.lies = world, rank, rank in plan.liars
        restarts = sum(one.rank == rank for one in world.processes.values())
        self.record = f"{'miner' if rank in plan.miners else 'validator'} {rank}.{restarts}"
        self.credentials, link = fake_links.invite(rank, rank in plan.miners)
        world.processes[self.record] = self
        world.links[self.record] = link | {"record": self.record, "state": "up", "why": ""}
        self.mail = fake_links.FakeMail(self)
        self.network = types.SimpleNamespace(
            record=self.record, mail=self.mail, links=world.links.values
        )
        self.group, self.asks = None, False
        self._directory = fake_links.FakeDirectory(self, ran_before=restarts > 0)
        safe = rank == plan.anchor or plan.calm or restarts > 1
        self._speed = 0.3 if rank == plan.anchor else draw.choice((0.3, 0.4, 0.6))
        self._faults = {} if safe else {draw.randrange(1, 90): draw.random() for _ in range(2)}
        self._moments = 0
        self._job = None
        world.scheduler.spawn(self, self._main)

    def on_collective(self, before):
        """Faults strike right before or after this process has contributed to a collective."""
        self._moments += 1
        if (draw := self._faults.get(self._moments)) is None:
            return
        world = self.world
        if draw < 0.1 and self._job and not self.lies:
            world.note("signals", f"{self.record} gets SIGTERM")
            return self._job.request_exit()
        if draw < 0.4:
            world.note("deaths", f"{self.record} dies")
            self._end()
            if draw < 0.3:
                world.start(self.rank, 3 * draw)
            world.scheduler.block()
        world.note("freezes", f"{self.record} freezes")
        self.frozen_until = world.scheduler.now + (draw - 0.4) * 3 * PATIENCE
        world.scheduler.block(0)

    def _end(self):
        world, self.alive = self.world, False
        world.links[self.record]["state"] = "ended"
        world.running -= 1
        for term in list(world.terms.values()):
            term.remove(self)
        # Once the job is over, a process that has not found it would begin a new one.
        if world.over:
            for one in list(world.processes.values()):
                if one.alive and not one.group:
                    one._end()

    def _main(self):
        world = self.world
        try:
            if not world.over:
                self._train()
        except (Exception, SystemExit) as error:
            if getattr(error, "code", None) == termination.EXIT_STATUS:
                world.note("departures", f"{self.record} has left")
                world.start(self.rank, world.random.random())
                return self._end()
            too_late = world.over and isinstance(error, SystemExit | Evicted | QuorumLost)
            world.note("errors", f"{self.record} ends with {traceback.format_exc(limit=-6)}")
            world.require(too_late or self.lies, "%s has failed with %r", self.record, error)
        self._end()

    def _attach(self):
        plan, draw = self.world.plan, self.world.random
        entrance = Entrance(self._directory, self.rank, lambda text: None)
        wanted = 1 if self._directory.known else plan.founders
        group = self.group = FakeGroup(self, entrance.find_view(wanted, 1, 60))
        group.keep(link_discovery.LinkDiscovery, link_discovery.LinkDiscovery(group))
        if group.is_alone:
            start.recall(group)
        path = f"/ledger {self.rank}" if plan.ledger else None
        settings = Settings(60.0, (), None, 10.0, _BUSY_TIMEOUT, None, None, 2, ledger=path)
        replica = fake_state.FakeReplica(group.say)
        job = Job(_Membership(group, no_followers(_BUSY_TIMEOUT), 60.0), replica, settings)
        if plan.diloco:
            training = DiLoCoTraining(job, replica, Rule(plan.batch + 1, "raw", 1.0, 0.0))
            host = Host(training, None)
            overlap = draw.random() < 0.7
            role = Validator(training, Miners(), host.first, overlap)
            member = Member(training, host, overlap, self._on_round, role)
            attachment = Attachment(training, DiLoCoLoops(training, member, 1))
        else:
            training = SyncTraining(job)
            attachment = Attachment(training, SyncLoops(training))
        attachment._start(hook=True)
        return attachment, training, replica

    def _on_round(self, one):
        self.world.counts["rounds"] += 1
        self.world.agree(self, ("round", one.number), (one.samples, one.skipped, one.digest))

    def _train(self):
        world, plan = self.world, self.world.plan
        job, training, replica = self._attach()
        self._job = job
        weights, (optimizer,) = replica.weights, replica.optimizers
        batch = plan.batch if plan.ledger or not plan.unequal else 1 + self.rank % 3
        loader = (fake_state.Dataset, fake_state.Shards)[plan.samples % 2](plan.samples, batch)

        def apply(gradient):
            if plan.diloco:
                weights.unsent += gradient
            elif job.joined:
                weights.outer = weights.outer + gradient
                world.agree(self, ("step", job.step), weights.digest())

        for _ in job.epochs(plan.epochs):
            for batch in job.batches(loader):
                world.counts["shards"] |= bool(replica.position.shards)
                world.scheduler.block(self._speed * (0.5 + world.random.random()))
                training._on_backward()
                training.gradients._norms._on_cpu.append(1.0)
                # Nothing in the rules can tell what a liar has trained on.
                optimizer.gradient = list(batch) if job.counts and not self.lies else []
                if not plan.diloco:
                    self.group.average(optimizer.gradient)
                optimizer.step(apply)
        world.agree(self, "the final weights", weights.outer)
        if plan.ledger and self.rank not in plan.miners:
            self._check_ledger(training.job.accounts.ledger._agreement.chain)
        if self.rank == plan.anchor:
            world.final = weights.outer
        world.over |= not self.lies
        world.counts["joins"] += training.job.joins
        job.close(well=True)

    def _check_ledger(self, chain):
        world = self.world
        world.counts["lines of ledgers"] += len(chain)
        world.agree(self, "the last line", chain.head)
        for index in range(len(chain)):
            world.agree(self, ("line", index), chain.text(index))


class _Membership(Membership):
    def join(self, *arguments):
        self.group.process.asks = True
        return super().join(*arguments)


class _LedgerFile:
    def __init__(self, path, say):
        self._process = say.__self__.process

    def save(self, chain):
        world = self._process.world
        world.disks[self._process.rank] = chain
        if chain:
            world.agree(self._process, ("line", len(chain) - 1), chain.text(len(chain) - 1))
        return True


def _load_ledger(path, owner):
    """Some latecomers bring the longer ledger of an earlier run."""
    process = virtual_time.greenlet.getcurrent().host
    world = process.world
    if process.rank in world.disks:
        return copy.deepcopy(world.disks[process.rank])
    late = process.rank >= world.plan.founders
    return copy.deepcopy(_earlier_ledger()) if late and world.random.random() < 0.7 else Chain()


@functools.cache
def _earlier_ledger():
    world = World(_EARLIER_RUN)
    failures = world.run()
    assert not failures, failures
    return world.disks[0]


@contextlib.contextmanager
def fakes():
    """Replaces the surroundings of the training layer."""
    replacements = [
        (sync, "Donor", fake_state.Donor),
        (sync, "receive", fake_state.receive),
        (ledger, "_load", _load_ledger),
        (ledger, "LedgerFile", _LedgerFile),
        (accounts, "WINDOW", 2),
    ]
    with surroundings.replaced(replacements):
        _earlier_ledger()
        yield


def simulate(seeds):
    """Returns the first failure, or None, and how often each kind of event has happened."""
    counts = collections.Counter()
    for seed in seeds:
        world = World(seed)
        failures = world.run()
        counts += world.counts + collections.Counter(jobs=1)
        if failures:
            return f"seed {seed}: {failures[0]}", counts
    return None, counts


if __name__ == "__main__":
    with fakes():
        shown = World(int(sys.argv[1]))
        found = shown.run()
    print(shown.plan, *(f"{when:7.3f} {text}" for when, text in shown.log), *found, sep="\n")
    sys.exit(bool(found))
