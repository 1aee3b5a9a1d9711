"""Runs the replays of one audit on the training threads of a validator's host."""

import contextlib
import itertools
import json
import time
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch

from papilio._diloco.model.coding import Coding
from papilio._diloco.model.repeatable import Progress, Rates
from papilio._diloco.model.saved_state import SavedState
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._miners.replay import verdict
from papilio._miners.replay.control import Control
from papilio._miners.replay.replay import Batches, Data, Interrupted, Replay, Result, Task
from papilio._miners.replay.replay_data import Layout, ShardData, UnitData
from papilio._miners.replay.replayable import least_batch
from papilio._miners.replay.spool import Stored
from papilio._miners.replay.stored_weights import Term
from papilio._miners.replay.verdict import Comparison
from papilio._miners.rules import audits, messages, workload
from papilio._miners.rules.audits import Finding
from papilio._miners.rules.messages import Claim
from papilio._miners.rules.recipe import SKETCH_BYTES

_KEPT = 256  # rounds, which is the most for which a validator keeps the outer weights


class Sent(NamedTuple):
    """What a replay is compared with. Only the miner's home has it."""

    update: Stored
    sketches: list[Stored]  # one, except in evidence of format 1
    samples: int  # that its data must have, or 0 if the validators only know their mean


class Replayer:
    def __init__(
        self, training: DiLoCoTraining, host: Host | ShardedHost, codings: tuple[Coding, Coding]
    ) -> None:
        """The codings are those of the outer weights and of updates."""
        self._training = training
        self._job = training.job
        self._host = host
        self._codings = codings
        self._rounds: dict[int, tuple[Rates, Progress]] = {}
        self._least = least_batch(training.replica.model)
        self._spare: list[torch.Tensor] = []  # the memory of the latest SavedState
        self._mark = verdict.mark_for(codings[1].codec, training.rule.orthogonalize)
        self._control = Control(training, host)
        self._trains = True  # the model's mode at the beginning of the loop

    def begin(self) -> None:
        self._trains = self._training.replica.model.training
        self._control.begin()

    def _of_round(self) -> tuple[Rates, Progress]:
        repeatable = self._training.repeatable
        return repeatable.rates_of_round(), repeatable.progress_of_round()

    def on_round(self) -> None:
        """Records what is dictated to the updates that begin at the current outer weights."""
        round = self._training.replica.totals.rounds
        self._rounds = {past: one for past, one in self._rounds.items() if past > round - _KEPT}
        self._rounds[round] = self._of_round()

    def task_of(self, claim: Claim, shards: list[tuple[int, int, int, bool]]) -> Task:
        """Describes an update that has just arrived. The auditor adds the seed and the files."""
        ranges = iter(shards)
        units = [part.spans for part in claim.parts]
        read = [list(itertools.islice(ranges, len(part.places))) for part in claim.parts]
        training = self._training
        first = claim.recipe.merges[0][1] if claim.recipe.merges else -1
        rates, progress = self._rounds.get(first) or self._of_round()
        reach = float(training.judge.peak * training.every)
        task = Task(0, claim.trial, claim.steps, units, read, claim.recipe, [], [], rates, reach)
        return task._replace(progress=[progress])

    def layout(self, own: int, ranks: int) -> Layout:
        order = self._job.order
        assert order is not None
        step = self._training.declared_step(order)
        return Layout(own, ranks, order.accumulate, self._training.every, step, self._least)

    def data_of(self, task: Task, layout: Layout) -> Data:
        order = self._job.order
        assert order is not None
        if order.reader is not None:
            return ShardData(order, task.shards, task.recipe, layout)
        return UnitData(order, self._training.replica.shares.size, task.units, task.recipe, layout)

    def run(
        self, handoff: Handoff, own: Task | None, sent: Sent | None, resume: Callable[[], bool]
    ) -> Batches:
        """Yields the batches of the first task that a rank of this host has. That rank gets a
        ``Finding`` as the result, unless the audit was interrupted."""
        index, rows = self._host.share(json.dumps(own))
        if not (tasks := [(at, one) for at, one in enumerate(map(json.loads, rows)) if one]):
            return None
        owner, task = tasks[0]
        layout = self.layout(index, len(rows))
        steps = 0

        def on_step() -> None:
            nonlocal steps
            steps += 1
            self._job.hangs.on_step()
            handoff.between_steps(handoff.regroups)
            called = self._host.gather(bool(handoff.outcome))
            if len(called) != layout.ranks:
                raise Interrupted
            if any(called) and (own := replay.own):
                paused = self._save()
                replay.own = None
                self._restore(own)
                if not resume():
                    raise Interrupted
                replay.own = self._save()
                paused.restore()

        task = messages.read(Task, task)
        began = time.monotonic()
        replay = Replay(self._training, self._host, task, self._codings, on_step, self._save())
        handoff.set_replaying(True)
        finding = None
        try:
            with contextlib.suppress(Interrupted):
                own_sent = sent if owner == index else None
                finding = yield from self._audit(replay, task, layout, own_sent)
        finally:
            handoff.set_replaying(False)
            if replay.own:
                self._restore(replay.own)
        return finding and finding._replace(
            steps=audits.cost(steps, replay.seconds, time.monotonic() - began)
        )

    def _save(self) -> SavedState:
        return SavedState(self._training.replica, self._spare)

    def _restore(self, state: SavedState) -> None:
        state.restore()
        self._spare = state.copies

    def is_refuted(self, task: Task, data: Data, layout: Layout) -> bool:
        """Whether the claim alone shows that no honest miner has made it."""
        if [len(steps) for steps in task.recipe.items] != [task.steps] * len(task.units):
            return True
        if sum(data.sizes) > data.claimed:
            return True
        step = layout.step * max(layout.ranks, self._training.validator_ranks)
        is_too_long = task.trial and data.claimed > step * workload.most_steps(layout.every)
        has_large_step = max(data.sizes, default=0) > workload.LARGEST_STEP * step
        return is_too_long or has_large_step or data.has_false_end()

    def _audit(self, replay: Replay, task: Task, layout: Layout, sent: Sent | None) -> Batches:
        """Only the rank that has what was ``sent`` decides."""
        host = self._host
        data = self.data_of(task, layout)
        if host.any(sent and sent.sketches and self.is_refuted(task, data, layout)):
            return sent and Finding(False, 0.0, 0.0)
        result: Result = yield from self._replay(replay, data)
        share = sum(host.gather(result.items)) / ((sent and sent.samples) or data.claimed or 1)
        found = self._compare(sent, result, data, replay.positions) if sent else None
        mark = verdict.OF_OLD_EVIDENCE if task.is_old else self._mark
        if self._control.is_due(task.trial, host.any(found and found.agreement < mark.agreement)):
            yield from self._control.run(lambda: self._replay(replay, data, True), replay.restore)
        if not found:
            return None
        is_near = found.distance <= mark.distance or found.agreement < mark.agreement
        return Finding(found.reaches(mark), found.agreement * is_near, mark.agreement, share)

    def _replay(self, replay: Replay, data: Data, is_control: bool = False) -> Batches:
        model = self._training.replica.model
        if self._trains and not model.training:  # the script has evaluated since
            model.train()
        return replay.run(data, is_control)

    def _compare(self, sent: Sent, result: Result, data: Data, positions: np.ndarray) -> Comparison:
        """Without sketches, only the direction of the update decides."""
        coding = self._codings[1]
        update = Term(coding, sent.update.address).at(positions)
        agreement = float(update @ result.update > 0)
        for stored in sent.sketches:
            rows = np.fromfile(stored.address, np.int8).reshape(-1, SKETCH_BYTES)
            agreement = verdict.agreement(rows, result.sketches, data.sizes)
        return Comparison(agreement, verdict.distance(update, result.update, coding))
