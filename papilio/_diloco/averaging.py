"""Carries out one round: the weighted mean of the members' progress, and the outer step."""

import collections
import math
import time
from typing import NamedTuple

from papilio._diloco import orthogonal, outer_rules, round_rules
from papilio._diloco.handoff import Offer
from papilio._diloco.pace import Pace
from papilio._diloco.records import Round
from papilio._diloco.round_rules import IDLE, LOST, REMEDIES, Entry, Result
from papilio._diloco.training import DiLoCoTraining
from papilio._group.table import Table
from papilio._reports import Chunk
from papilio._validation.accounts import WINDOW
from papilio._validation.directions import Directions

_HISTORY = 8  # rounds for papilio top
_IDLE_ROUNDS = 3


class _Average(NamedTuple):
    chunks: list[Chunk]
    factors: dict[int, float]  # with which the members' progress is in it
    alone: bool


class Averaging:
    def __init__(self, training: DiLoCoTraining, host: int, overlap: bool) -> None:
        self.history: collections.deque[Round] = collections.deque(maxlen=_HISTORY)
        self._training = training
        self._job = training.job
        self._host = host
        self._pace = Pace(training, overlap)
        self._rule = training.rule
        self._judge = training.judge
        self._membership = training.membership
        self._weights = training.replica.weights
        self._totals = training.replica.totals
        self._replica = training.replica
        self._catch_up = training.catch_up
        self._matrices: list[int] = []
        if self._rule.orthogonalize:
            self._matrices = orthogonal.matrices(self._replica.model, self._weights.parameters)
        self._idle = 0  # rounds in a row that have changed no weight
        self._misses = 0  # rounds in a row in which this member did not count
        self.restart_clock()

    def restart_clock(self) -> None:
        self._started = time.monotonic()  # of the last round
        self._restart_counters()

    def _restart_counters(self) -> None:
        self._began = time.monotonic()
        self._sent = self._job.group.engine_stats().get("bytes.sent", 0)

    def run(self, offer: Offer, last: bool) -> Result | None:
        """A collective. Returns None if this rank has been evicted."""
        membership, started = self._membership, time.monotonic()
        own = self._prepare(offer, last)
        work = time.monotonic() - started
        table = self._compare(own)
        entries = round_rules.limit_claims(table, self._totals, bool(self._job.settings.audit))
        for one in round_rules.judge_progress(
            self._lengths(table, entries), self._judge, self._training.every
        ):
            membership.say(one.describe(update="weight update", period="round"))
        skipped = round_rules.skipped_members(entries, membership.banned, self._judge.excluded)
        self._share_schedule(offer, table.validators, skipped)
        round_rules.add_work(self._totals, entries, skipped)
        statistics, places = self._share_statistics(offer, table, skipped), None
        if self._job.position.shards:
            places = self._job.group.gather_bytes(round_rules.pack_places(offer.places))
        samples = {rank: one.samples for rank, one in entries.items() if rank not in skipped}
        began, mean = time.monotonic(), None
        if samples and membership.joined:
            mean = self._average(samples, entries)
            skipped |= {r: LOST for one in mean.chunks for r in samples.keys() - one.contributors}
        if not membership.joined:
            return None
        seconds = time.monotonic() - began
        result = round_rules.conclude(entries, skipped, membership.rank)
        result = result._replace(statistics=statistics, places=places)
        if any(one.steps for one in entries.values()):
            counted = {rank: one for rank, one in entries.items() if rank not in skipped}
            norm = self._step(mean, counted) if mean else 0.0
            result = result._replace(round=self._record(entries, skipped, seconds, norm))
            self._explain(skipped.get(membership.rank, IDLE))
            # Longer rounds make more progress, which must not look like a fault.
            wishes = (one.wish for one in table.validators.values())
            self._judge.peak *= outer_rules.adapt(self._rule, self._totals, wishes)
            work += time.monotonic() - began - seconds
            self._pace.on_round(self._totals.longest, started - self._started, seconds, work)
            self._started = started
        self._weights.end_round()
        return result

    def _prepare(self, offer: Offer, last: bool) -> Entry:
        """Leaves this member's progress in the buffer."""
        weights = self._weights
        norm, digest = weights.begin_round(), weights.digest()
        if self._matrices and offer.steps and norm < math.inf:
            views = weights.views(weights.buffer)
            for index in self._matrices:
                orthogonal.orthogonalize(views[index], weights.parameters[index].device)
        return Entry(
            *(offer.step, offer.steps, offer.samples, offer.units),
            norm=norm if offer.steps else -1,
            digest=digest,
            intact=digest == weights.expected_digest,
            weight=self._job.group.option("weight"),
            last=last,
            host=self._host,
            wish=self._pace.wish,
        )

    def _lengths(self, table: Table[Entry], entries: dict[int, Entry]) -> Table[Entry]:
        """Any member may have made the steps of one round, however few of them count."""
        claims = {
            rank: min(one.steps, self._training.every) for rank, one in table.everyone.items()
        }
        rows = {r: one._replace(steps=max(one.steps, claims[r])) for r, one in entries.items()}
        return Table(rows, table.miners)

    def _share_statistics(self, offer: Offer, table: Table[Entry], skipped: dict) -> bytes:
        donor, lagging = round_rules.statistics_flow(table, self._totals.work, skipped)
        if not (lagging and self._replica.has_statistics):
            return b""
        rank = self._membership.rank
        texts = self._job.group.gather_bytes(offer.statistics if rank == donor else b"", limit=0)
        return texts.validators.get(donor, b"") if rank in lagging else b""

    def _compare(self, own: Entry) -> Table[Entry]:
        """Also repairs outer weights that differ."""
        table = self._membership.gather(own)
        if len({one.digest for one in table.everyone.values()}) > 1:
            if not own.intact:
                self._membership.say("this rank's outer weights are damaged; test its memory")
            others = any(one.intact for one in table.validators.values())
            self._job.synchronize(not own.intact and others)
        return table

    def _share_schedule(self, offer: Offer, validators: dict[int, Entry], skipped: dict) -> None:
        position, group = self._job.position, self._job.group
        for rank in round_rules.schedule_donors(validators, skipped, position.step):
            own = offer.schedule if rank == group.rank else b""
            if schedule := group.gather_bytes(own).validators.get(rank):
                position.step, self._totals.schedule = validators[rank].step, schedule
                return

    def _average(self, samples: dict[int, int], entries: dict[int, Entry]) -> _Average:
        """Leaves the average of the scaled progress in the buffer."""
        job, mean = self._job, sum(samples.values()) / len(samples)
        self._weights.scale(samples.get(self._membership.rank, 0) / mean)
        buffer = self._weights.buffer
        if job.settings.audit and job.accounts:
            # Like a random walk, progress grows with the root of the steps.
            lengths = {
                rank: math.sqrt(entries[rank].steps / self._training.every) for rank in samples
            }
            scales = {rank: n / mean * lengths[rank] for rank, n in samples.items()}
            directions = Directions(job.group, scales, self._judge.peak)
            chunks = job.group.average(buffer, self._rule.codec, directions.clipping)
            job.accounts.audits += directions.audits(buffer.dtype, job.position.step)
        else:
            chunks = job.group.average(buffer, self._rule.codec)
        factors = {rank: n / mean * entries[rank].weight for rank, n in samples.items()}
        return _Average(chunks, factors, alone=len(entries) == 1)

    def _step(self, average: _Average, counted: dict[int, Entry]) -> float:
        """Returns the norm of the mean."""
        samples = {rank: one.samples * one.weight for rank, one in counted.items()}
        pool = outer_rules.machines(samples, {rank: one.host for rank, one in counted.items()})
        steps = max((one.steps for one in counted.values()), default=0)
        step = outer_rules.next_step(self._rule, self._totals, pool, steps)
        if self._catch_up:
            self._catch_up.record(average.chunks, average.factors, step, average.alone)
        if (norm := self._weights.normalize(average.chunks, average.factors)) < math.inf:
            self._weights.step(step)
        else:
            self._membership.say("the mean of this round is not finite, and is not applied")
        self._idle = 0 if norm else self._idle + 1
        if self._idle == _IDLE_ROUNDS:
            self._replica.say_once(
                f"the last {_IDLE_ROUNDS} rounds have changed no weight; check that the learning "
                "rate is above 0, and that the loss depends on the trained parameters"
            )
        return norm

    def _record(
        self, entries: dict[int, Entry], skipped: dict, seconds: float, norm: float
    ) -> Round:
        totals, began, sent = self._totals, self._began, self._sent
        samples = {rank: one.samples for rank, one in entries.items() if rank not in skipped}
        if self._job.accounts:
            self._job.accounts.count(samples, steps=WINDOW)  # each round gets a line
        totals.rounds += 1
        totals.samples += sum(samples.values())
        totals.longest = max(one.steps for one in entries.values())
        self._restart_counters()
        self.history.append(
            Round(
                number=totals.rounds,
                step=self._job.position.step,
                members=list(entries),
                samples=samples,
                skipped=skipped,
                bytes_sent=int(self._sent - sent),
                seconds=self._began - began,
                transfer_seconds=seconds,
                update_norm=norm,
                digest=self._weights.expected_digest,
            )
        )
        return self.history[-1]

    def _explain(self, why: str) -> None:
        self._misses = 0 if why == IDLE else self._misses + 1
        if self._misses.bit_count() == 1:
            self._membership.say(
                f"this rank did not count in round {self._totals.rounds} ({self._misses} in a "
                f"row), because {why}. {REMEDIES[why]}"
            )
