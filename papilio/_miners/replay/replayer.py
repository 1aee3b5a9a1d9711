"""Runs the replays of one audit on the training threads of a validator's host."""

import contextlib
import itertools
import json
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch

from papilio._diloco.model.repeatable import Rates
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._miners.replay import verification
from papilio._miners.replay.replay import Batches, Interrupted, Replay, Task
from papilio._miners.replay.replay_data import Layout
from papilio._miners.replay.saved_state import SavedState
from papilio._miners.replay.similarity import Excerpt
from papilio._miners.replay.spool import Stored
from papilio._miners.replay.verification import Run
from papilio._miners.rules import messages
from papilio._miners.rules.messages import Claim
from papilio._miners.transport.pieces import Coding

_KEPT = 256  # rounds, which is the most for which a validator keeps the outer weights


class Finding(NamedTuple):
    quotient: float | None  # None makes the audit void
    samples: int  # that the update's data has
    steps: int  # that the audit has cost


class Replayer:
    def __init__(
        self, training: DiLoCoTraining, host: Host | ShardedHost, codings: tuple[Coding, Coding]
    ) -> None:
        """The codings are those of the outer weights and of updates."""
        self._training = training
        self._job = training.job
        self._host = host
        self._codings = codings
        self._rates: dict[int, Rates] = {}  # by round

    def on_round(self) -> None:
        """Records the rates of the updates that begin at the current outer weights."""
        round = self._training.replica.totals.rounds
        self._rates = {past: rates for past, rates in self._rates.items() if past > round - _KEPT}
        self._rates[round] = self._training.repeatable.rates_of_round()

    def task_of(self, claim: Claim, shards: list[tuple[int, int, int, bool]]) -> Task:
        """Describes an update that has just arrived. The auditor adds the seed and the files."""
        ranges = iter(shards)
        units = [part.spans for part in claim.parts]
        read = [list(itertools.islice(ranges, len(part.places))) for part in claim.parts]
        training = self._training
        first = claim.recipe.merges[0][1] if claim.recipe.merges else -1
        rates = self._rates.get(first) or training.repeatable.rates_of_round()
        reach = float(training.judge.peak * training.every)
        return Task(0, claim.trial, claim.steps, units, read, claim.recipe, [], [], rates, reach)

    def run(
        self, handoff: Handoff, own: Task | None, sent: Stored | None, resume: Callable[[], bool]
    ) -> Batches:
        """Yields the batches of the first task that a rank of this host has. That rank gets a
        ``Finding`` as the result, unless the audit was interrupted."""
        index, rows = self._host.share(json.dumps(own))
        if not (tasks := [(at, one) for at, one in enumerate(map(json.loads, rows)) if one]):
            return None
        order, (owner, task) = self._job.order, tasks[0]
        assert order is not None
        layout = Layout(index, len(rows), order.accumulate, self._training.every)
        steps = 0

        def on_step() -> None:
            nonlocal steps
            steps += 1
            handoff.between_steps(handoff.regroups)
            called = self._host.gather(bool(handoff.outcome))
            if len(called) != layout.ranks:
                raise Interrupted
            if any(called) and (own := replay.own):
                paused, replay.own = SavedState(self._training.replica), None
                own.restore()
                if not resume():
                    raise Interrupted
                replay.own = SavedState(self._training.replica)
                paused.restore()

        task = messages.read(Task, task)
        replay = Replay(self._training, task, layout, self._codings, on_step)
        handoff.set_replaying(True)
        try:
            with contextlib.suppress(Interrupted):
                found = yield from self._verify(
                    replay, sent if owner == index else None, task.trial
                )
                samples = sum(self._host.gather(replay.samples))
                return Finding(found, samples, steps) if owner == index else None
        finally:
            handoff.set_replaying(False)
            if replay.own:
                replay.own.restore()

    def _verify(self, replay: Replay, stored: Stored | None, trial: bool) -> Batches:
        """Only the rank that has the ``stored`` update decides."""
        found, runs, kind = None, None, 0
        if stored and replay.is_refuted():
            found = 0.0
        elif stored:
            sent = _excerpt_of(stored, self._codings[1], replay)
            runs = verification.verify(sent, replay.data.steps, trial, replay.coded_excerpt)
            kind = next(runs)

        def decide(update: Excerpt) -> int:
            nonlocal found
            try:
                kind = runs.send(update) if runs else 0
            except StopIteration as end:
                found, kind = end.value, 0
            return max(self._host.gather(int(kind)))

        kind = max(self._host.gather(int(kind)))
        while kind:
            kind = yield from replay.run(Run(kind), decide)
        return found


def _excerpt_of(stored: Stored, coding: Coding, replay: Replay) -> Excerpt:
    values, step = [], coding.places[0].stop
    for block in replay.blocks:
        first, stop = block.start // step, -(-block.place.stop // step)
        around = np.concatenate([stored.read(index) for index in range(first, stop)])
        values.append(
            torch.tensor(around[block.start - first * step :][: block.rows * block.columns])
        )
    return replay.excerpt(values)
