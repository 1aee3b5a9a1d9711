"""Carries out one round: the weighted mean of the members' progress, and the outer step."""

import collections
import math
import time

from papilio._diloco import round_rules
from papilio._diloco.handoff import Offer
from papilio._diloco.records import Round
from papilio._diloco.round_rules import IDLE, LOST, REMEDIES, Entry, Result
from papilio._diloco.training import DiLoCoTraining
from papilio._group.table import Table
from papilio._validation.accounts import WINDOW
from papilio._validation.directions import Directions

_HISTORY = 8  # rounds for papilio top
_IDLE_ROUNDS = 3


class Averaging:
    def __init__(self, training: DiLoCoTraining) -> None:
        self.history: collections.deque[Round] = collections.deque(maxlen=_HISTORY)
        self._job = training.job
        self._rule = training.rule
        self._judge = training.judge
        self._membership = training.membership
        self._weights = training.replica.weights
        self._totals = training.replica.totals
        self._replica = training.replica
        self._catch_up = training.catch_up
        self._idle = 0  # rounds in a row that have changed no weight
        self._misses = 0  # rounds in a row in which this member did not count
        self.restart_clock()

    def restart_clock(self) -> None:
        self._began = time.monotonic()
        self._sent = self._job.group.engine_stats().get("bytes.sent", 0)

    def run(self, offer: Offer, last: bool) -> Result | None:
        """A collective. Returns None if this rank has been evicted."""
        membership = self._membership
        self._weights.begin_round()
        table = self._compare(offer, last)
        entries = round_rules.limit_claims(table, self._totals, bool(self._job.settings.audit))
        for one in round_rules.judge_progress(
            self._lengths(table, entries), self._judge, self._rule.every
        ):
            membership.say(one.describe(update="weight update", period="round"))
        skipped = round_rules.skipped_members(entries, membership.banned, self._judge.excluded)
        self._share_schedule(offer, table.validators, skipped)
        round_rules.add_work(self._totals, entries, skipped)
        statistics, places = self._share_statistics(offer, table, skipped), None
        if self._job.position.shards:
            places = self._job.group.gather_bytes(round_rules.pack_places(offer.places))
        samples = {rank: one.samples for rank, one in entries.items() if rank not in skipped}
        began = time.monotonic()
        if samples and membership.joined:
            skipped |= dict.fromkeys(self._average(samples, entries), LOST)
        if not membership.joined:
            return None
        seconds = time.monotonic() - began
        result = round_rules.conclude(entries, skipped, membership.rank)
        result = result._replace(statistics=statistics, places=places)
        if any(one.steps for one in entries.values()):
            norm = self._step() if samples else 0.0
            result = result._replace(round=self._record(entries, skipped, seconds, norm))
            self._explain(skipped.get(membership.rank, IDLE))
        self._weights.end_round()
        return result

    def _lengths(self, table: Table[Entry], entries: dict[int, Entry]) -> Table[Entry]:
        """Any member may have made the steps of one round, however few of them count."""
        claims = {rank: min(one.steps, self._rule.every) for rank, one in table.everyone.items()}
        rows = {r: one._replace(steps=max(one.steps, claims[r])) for r, one in entries.items()}
        return Table(rows, table.miners)

    def _share_statistics(self, offer: Offer, table: Table[Entry], skipped: dict) -> bytes:
        donor, lagging = round_rules.statistics_flow(table, self._totals.work, skipped)
        if not (lagging and self._replica.has_statistics):
            return b""
        rank = self._membership.rank
        texts = self._job.group.gather_bytes(offer.statistics if rank == donor else b"", limit=0)
        return texts.validators.get(donor, b"") if rank in lagging else b""

    def _compare(self, offer: Offer, last: bool) -> Table[Entry]:
        """Also repairs outer weights that differ."""
        digest, weight = self._weights.digest(), self._job.group.option("weight")
        norm = self._weights.norm() if offer.steps else -1
        intact = digest == self._weights.expected_digest
        own = Entry(
            offer.step, offer.steps, offer.samples, offer.units, norm, digest, intact, weight, last
        )
        table = self._membership.gather(own)
        if len({one.digest for one in table.everyone.values()}) > 1:
            if not intact:
                self._membership.say("this rank's outer weights are damaged; test its memory")
            self._job.synchronize(not intact and any(e.intact for e in table.validators.values()))
        return table

    def _share_schedule(self, offer: Offer, validators: dict[int, Entry], skipped: dict) -> None:
        position, group = self._job.position, self._job.group
        for rank in round_rules.schedule_donors(validators, skipped, position.step):
            own = offer.schedule if rank == group.rank else b""
            if schedule := group.gather_bytes(own).validators.get(rank):
                position.step, self._totals.schedule = validators[rank].step, schedule
                return

    def _average(self, samples: dict[int, int], entries: dict[int, Entry]) -> set[int]:
        """Leaves the mean in the buffer. Returns the ranks that are missing from a part of it."""
        job, mean = self._job, sum(samples.values()) / len(samples)
        self._weights.scale(samples.get(self._membership.rank, 0) / mean)
        buffer = self._weights.buffer
        if job.settings.audit and job.accounts:
            # Like a random walk, progress grows with the root of the steps.
            lengths = {rank: math.sqrt(entries[rank].steps / self._rule.every) for rank in samples}
            scales = {rank: n / mean * lengths[rank] for rank, n in samples.items()}
            directions = Directions(job.group, scales, self._judge.peak)
            chunks = job.group.average(buffer, self._rule.codec, directions.clipping)
            job.accounts.audits += directions.audits(buffer.dtype, job.position.step)
        else:
            chunks = job.group.average(buffer, self._rule.codec)
        factors = {rank: n / mean * entries[rank].weight for rank, n in samples.items()}
        if self._catch_up:
            self._catch_up.record(chunks, factors, alone=len(entries) == 1)
        self._weights.normalize(chunks, factors)
        return {rank for chunk in chunks for rank in samples.keys() - chunk.contributors}

    def _step(self) -> float:
        if (norm := self._weights.norm()) < math.inf:
            self._weights.step(self._rule.outer_lr, self._rule.outer_momentum)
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
        self.restart_clock()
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
