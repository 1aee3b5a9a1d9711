"""A simulated pool of a slow and a fast member, whose script trains a head and then all layers."""

import math
import types
from unittest import mock

import simulated_job
from simulated_job import Plan

from papilio._diloco.records import Rule
from papilio._diloco.rules.round_rules import EXCLUDED

_HEAD, _BODY = 68, 280_000  # elements
_EVERY, _UNFREEZES_AT, _STEPS = 10, 120, 240
_FAST = 1  # the rank


def _parameter(elements):
    return types.SimpleNamespace(numel=lambda: elements, requires_grad=True)


class _Process(simulated_job.Process):
    def _on_round(self, finished):
        super()._on_round(finished)
        counts = finished.skipped.get(_FAST) != EXCLUDED
        self.world.require(counts, "the check excludes the fast member at step %d", finished.step)

    def _train(self):
        world = self.world
        job, _, replica = self._attach()
        weights = replica.weights
        body = _parameter(_BODY)
        weights.parameters = [_parameter(_HEAD), body]
        begin_round = weights.begin_round
        weights.begin_round = lambda: begin_round() * sum(weights.buffer)
        (optimizer,) = replica.optimizers
        seconds = 0.02 if self.rank == _FAST else 0.3
        for step in job.steps(_STEPS):
            body.requires_grad = step >= _UNFREEZES_AT
            world.scheduler.block(seconds * (0.5 + world.random.random()))
            # Adam moves each trained element by about the learning rate.
            norm = math.sqrt(_HEAD + _BODY * body.requires_grad) * world.random.uniform(0.5, 1)
            optimizer.gradient = [norm]
            optimizer.step(weights.unsent.extend)
        world.agree(self, "the final weights", weights.outer)
        world.require(len(weights.outer) >= _STEPS, "only %d steps count", len(weights.outer))
        world.over = True
        job.close(well=True)


def simulate(seeds):
    """Returns the failures of these jobs. It needs the fakes."""
    plan = Plan(2, 2, 0, set(), set(), 0, 1, 1, diloco=True, ledger=False, calm=True)
    with (
        mock.patch.object(simulated_job, "Process", _Process),
        mock.patch.object(simulated_job, "Rule", lambda _, *rest: Rule(_EVERY, *rest)),
        mock.patch.object(Plan, "draw", lambda _: plan),
    ):
        return [failure for seed in seeds for failure in simulated_job.World(seed).run()[:1]]
