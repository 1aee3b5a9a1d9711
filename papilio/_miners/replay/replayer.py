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
from papilio._diloco.model.repeatable import Rates
from papilio._diloco.model.saved_state import SavedState
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._miners.replay import verdict
from papilio._miners.replay.replay import Batches, Data, Interrupted, Replay, Result, Task
from papilio._miners.replay.replay_data import Layout, ShardData, UnitData
from papilio._miners.replay.replayable import generator_id, least_batch
from papilio._miners.replay.spool import Stored
from papilio._miners.replay.stored_weights import Term
from papilio._miners.replay.verdict import LOWEST_MARK, Comparison, OwnRuns
from papilio._miners.rules import audits, messages, workload
from papilio._miners.rules.audits import Finding
from papilio._miners.rules.messages import Claim
from papilio._miners.rules.recipe import SKETCH_BYTES

_KEPT = 256  # rounds, which is the most for which a validator keeps the outer weights
_OLDEST_MARKS = 256  # rounds, like the next one
_YOUNGEST_FOR_TRIALS = 32
_TRIAL_FACTOR = 0.5  # of the mark; a trial is not paid, and a new optimizer magnifies differences
_REPEATS = 0.9  # the agreement in a first step, which has equal weights in all runs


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
        self._rates: dict[int, Rates] = {}  # by round
        self._least = least_batch(training.replica.model)
        self._spare: list[torch.Tensor] = []  # the memory of the latest SavedState
        self._own_runs: OwnRuns | None = None
        self._measured_in = -_OLDEST_MARKS  # the round of the weights of those runs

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

    def layout(self, own: int, ranks: int) -> Layout:
        training = self._training
        accumulate = self._job.order.accumulate if self._job.order else 1
        return Layout(own, ranks, accumulate, training.every, training.step_items, self._least)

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
        # All ranks need the same plan, although they may have seen different steps.
        step = max(self._host.gather(self._training.step_items))
        layout = self.layout(index, len(rows))._replace(step=step)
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
        order = self._job.order
        assert order is not None
        host = self._host
        data = self.data_of(task, layout)
        if host.any(sent and sent.sketches and self.is_refuted(task, data, layout)):
            return sent and Finding(False, 0.0, 0.0)

        size = self._training.replica.shares.size
        spare = type(data).of_validator(order, size, layout, task.seed)
        result: Result = yield from replay.of_miner(data, spare)
        items = sum(host.gather(result.items))
        found = self._compare(sent, result, data, replay.positions) if sent else None
        is_like = data.is_exact and task.recipe.generator == generator_id(self._job)
        # The first runs only serve to tell the owner, so they are short and do not last.
        is_first = host.any(task.trial and self._own_runs is None)
        if is_first or host.any(found and self._needs_own_runs(found, task, is_like)):
            length = layout._replace(every=0) if is_first else layout
            own = type(data).of_validator(order, size, length, task.seed + 1)
            self._on_own_runs(own, *(yield from replay.of_validator(own, spare)))
            self._measured_in = -_OLDEST_MARKS if is_first else task.recipe.merges[0][1]
        if not (sent and found):
            return None
        mark = self._mark(self._own_runs or OwnRuns(), task, is_like)
        agreement = found.agreement if found.fit >= mark.fit else 0.0
        share = items / (sent.samples or data.claimed or 1)
        return Finding(found.reaches(mark), agreement, mark.agreement, share)

    def _compare(self, sent: Sent, result: Result, data: Data, positions: np.ndarray) -> Comparison:
        """Without sketches, only the update decides."""
        agreement = 1.0
        for stored in sent.sketches:
            rows = np.fromfile(stored.address, np.int8).reshape(-1, SKETCH_BYTES)
            agreement = verdict.agreement(rows, result.sketches, data.sizes)
        update = Term(self._codings[1], sent.update.address).at(positions)
        return Comparison(agreement, verdict.fit(update, result.update, result.decay))

    def _mark(self, runs: OwnRuns, task: Task, is_like: bool) -> Comparison:
        mark = runs.mark(is_like, task.steps, self._training.rule.orthogonalize)
        of_trial = max(_TRIAL_FACTOR * mark.agreement, LOWEST_MARK)
        return mark._replace(agreement=of_trial) if task.trial else mark

    def _needs_own_runs(self, found: Comparison, task: Task, is_like: bool) -> bool:
        """How well honest runs agree changes with the training. A failure therefore needs runs
        from the time of the update, and a pass that depends on them needs recent ones."""
        is_hopeless = found.agreement < LOWEST_MARK or found.fit < 0
        if is_hopeless or found.reaches(self._mark(OwnRuns(), task, is_like)):
            return False
        age = abs(task.recipe.merges[0][1] - self._measured_in)
        if task.trial:  # strangers can repeat it, and an honest miner loses nothing by a failure
            return age > max(self._measured_in, _YOUNGEST_FOR_TRIALS)
        passes = found.reaches(self._mark(self._own_runs or OwnRuns(), task, is_like))
        return age > (min(self._measured_in // 2, _OLDEST_MARKS) if passes else 0)

    def _on_own_runs(self, data: Data, replayed: Result, like: Result, unlike: Result) -> None:
        def agreement(run: Result, steps: int | None = None) -> float:
            pair = (run.sketches[:steps], replayed.sketches[:steps])
            return verdict.agreement(*pair, data.sizes[:steps])

        def compare(run: Result) -> Comparison:
            fit = verdict.fit(run.update, replayed.update, replayed.decay)
            return Comparison(agreement(run), fit)

        is_first = self._own_runs is None
        self._own_runs = OwnRuns(compare(like), compare(unlike))
        room = 1 - self._own_runs.mark(False, len(data.sizes)).agreement
        if not is_first:
            return
        if 0 != agreement(like, 1) < _REPEATS:
            self._job.membership.say(
                "cannot repeat its own steps, so audits notice little, and may fail honest miners. "
                "Draw all random numbers from the global generators of torch, NumPy and Python"
            )
        elif agreement(unlike, 1) < agreement(like, 1) - 0.01:
            self._job.membership.say(
                "the script draws random numbers on the model's device, which differ on another "
                f"kind of device. A miner that reports one can therefore skip up to "
                f"{room:.0%} of its work unnoticed. To prevent that, set the dropout "
                "to 0, and draw masks and augmentation in the loader"
            )
