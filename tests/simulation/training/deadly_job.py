"""Simulated pools in which one sample kills each member that trains on it."""

import collections
from unittest import mock

import fake_state
import simulated_job
import virtual_time
from fake_group import PATIENCE
from simulated_job import Plan

from papilio._diloco.rounds import member
from papilio._diloco.rounds.handoff import Handoff

_RESTART = 0.3  # seconds


class _TimedHandoff(Handoff):
    """All steps are short here, so a round that waits for its whole grace has stalled."""

    def ask(self, asked):
        self._asked_at = virtual_time.now()
        super().ask(asked)

    def begin_round(self):
        process = virtual_time.current_host()
        waited = virtual_time.now() - self._asked_at
        process.world.require(waited < PATIENCE, "a round waits in vain for its own member")
        return super().begin_round()


class _Process(simulated_job.Process):
    def _train(self):
        world = self.world
        plan = world.plan
        job, _, replica = self._attach()
        (optimizer,) = replica.optimizers
        loader = (fake_state.Dataset, fake_state.Shards)[plan.samples % 2](plan.samples, plan.batch)
        for batch in job.batches(loader):
            world.scheduler.block(self._speed * (0.5 + world.random.random()))
            if (0, world.deadly) in batch:
                world.note("deaths", f"{self.record} dies")
                world.require(world.counts["deaths"] <= 3, "the sample kills a fourth member")
                self._end()
                world.start(self.rank, _RESTART)
                world.scheduler.block()
            optimizer.gradient = list(batch)
            optimizer.step(replica.weights.unsent.extend)
        world.agree(self, "the final weights", replica.weights.outer)
        world.final = replica.weights.outer
        world.over = True
        job.close(well=True)


class _World(simulated_job.World):
    def __init__(self, seed):
        super().__init__(seed)
        draw = self.random
        slots = draw.choice((2, 3, 4))
        data = (draw.randint(60, 80), draw.choice((1, 2)), 1)
        self.plan = Plan(slots, slots, 0, set(), set(), *data, diloco=True, ledger=False, calm=True)
        # The last of two members needs other data until the first one is back.
        self.deadly = draw.randrange(8 if slots == 2 else self.plan.samples)

    def _judge(self):
        plan = self.plan
        counted = collections.Counter(sample for _, sample in self.final or ())
        first = self.deadly - self.deadly % plan.batch
        # A shard also loses the batch that its reader has loaded in advance.
        allowed = range(first, first + plan.batch * (1 + plan.samples % 2))
        missing = set(range(plan.samples)) - counted.keys()
        self.require({self.deadly} <= missing <= {*allowed}, "%s never counted", missing)
        self.require(set(counted.values()) == {1}, "samples have counted twice")
        self.require(any("are skipped" in text for _, text in self.log), "the log names no skip")


def simulate(seeds):
    """Returns the failures of these jobs. It needs the fakes."""
    with (
        mock.patch.object(simulated_job, "Process", _Process),
        mock.patch.object(member, "Handoff", _TimedHandoff),
    ):
        return [f"seed {seed}: {failure}" for seed in seeds for failure in _World(seed).run()[:1]]
