"""A simulated synchronous job in which bad batches and substitutes meet deaths and freezes."""

import math
from unittest import mock

import simulated_job
from simulated_job import Plan

from papilio._job.checks import check

_STEPS, _ANCHOR = 16, 0
_BAD, _SUBSTITUTE = -1, -2  # in a gradient, which otherwise has the numbers of steps


class _Process(simulated_job.Process):
    def _train(self):
        world = self.world
        job, training, replica = self._attach()
        self._job = job
        weights, (optimizer,) = replica.weights, replica.optimizers
        has_substitute = False
        training._substitutes.take_entered_loss = lambda: has_substitute

        def apply(gradient):
            if job.joined:
                world.require(min(gradient, default=0) >= 0, "a spoiled step is applied")
                weights.outer = weights.outer + gradient
                world.agree(self, ("step", job.step), weights.digest())
                world.counts["applied" if gradient else "skipped"] += 1

        for step in job.steps(_STEPS):
            world.scheduler.block(self._speed * (0.5 + world.random.random()))
            is_bad = self.rank != _ANCHOR and world.random.random() < 0.12
            has_substitute = self.rank == _ANCHOR and step % 7 == 3
            training._on_backward()
            training.gradients._norms._on_cpu.append(math.inf if is_bad else 1.0)
            own = [step, *[_BAD] * is_bad, *[_SUBSTITUTE] * has_substitute]
            optimizer.gradient = [] if self.rank in self.group.bans() else own
            self.group.average(optimizer.gradient)
            self.has_bad_average = _BAD in optimizer.gradient
            optimizer.step(apply)
        world.agree(self, "the final weights", weights.outer)
        world.over = True
        job.close(well=True)


def _norm_of_average(_):
    process = simulated_job.virtual_time.greenlet.getcurrent().host
    return math.inf if process.has_bad_average else 1.0


def simulate(seeds):
    """Returns what ``simulated_job.simulate()`` returns. It needs the fakes."""
    plan = Plan(3, 3, _ANCHOR, set(), set(), 0, 1, 1, diloco=False, ledger=False, calm=False)
    with (
        mock.patch.object(simulated_job, "Process", _Process),
        mock.patch.object(check, "norm_of_gradients", _norm_of_average),
        mock.patch.object(Plan, "draw", lambda _: plan),
    ):
        return simulated_job.simulate(seeds)
