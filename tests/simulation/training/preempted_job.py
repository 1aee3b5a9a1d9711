"""Simulated jobs whose members get SIGTERM in quick succession, and have no other fault."""

from unittest import mock

import simulated_job
from simulated_job import Plan

_SLOTS = 5


class _Process(simulated_job.Process):
    def on_collective(self, before):
        world = self.world
        if self._job and self.rank != world.plan.anchor and world.random.random() < 0.02:
            world.note("signals", f"{self.record} gets SIGTERM")
            self._job.request_exit()


class _World(simulated_job.World):
    def __init__(self, seed, diloco):
        super().__init__(seed)
        data = (self.random.randint(30, 50), 1, 1)
        self.plan = Plan(_SLOTS, _SLOTS, 0, set(), set(), *data, diloco, ledger=False, calm=True)

    def _judge(self):
        super()._judge()
        suspicions = [text for _, text in self.log if " were lost " in text or "skipped" in text]
        self.require(not suspicions, "departures count as losses: %s", suspicions[:1])


def simulate(seeds, diloco):
    """Returns the failures of these jobs, and the number of departures in them."""
    failures = []
    departures = 0
    with simulated_job.fakes(), mock.patch.object(simulated_job, "Process", _Process):
        for seed in seeds:
            world = _World(seed, diloco)
            failures += [f"seed {seed}: {failure}" for failure in world.run()[:1]]
            departures += world.counts["departures"]
    return failures, departures
