"""One round: whose progress counts, its weighted mean, and the outer step."""

import collections
import dataclasses
import math
import time
from typing import NamedTuple

from papilio._diloco.handoff import Offer
from papilio._diloco.job import OuterJob
from papilio._diloco.records import Round
from papilio._group import exchange, roles
from papilio._replication.judge import Evidence, Row
from papilio._replication.sync import synchronize
from papilio._validation.accounts import WINDOW
from papilio._validation.directions import Directions

_LATE = "it finished no step in time"
_IDLE = "it had no new samples"
_BANNED = "it is banned"
_LOST = "its data did not reach all reducers"
_NOT_FINITE = "its weights have NaN or Inf"
_EXCLUDED = "the check has excluded it"
_REMEDIES = {
    _LATE: "Its work counts in a later round. If it is not just evaluating, shorten its steps",
    _BANNED: "Its work is discarded; see papilio.blacklist()",
    _LOST: "Its work is discarded; see papilio.blacklist() on the other ranks",
    _NOT_FINITE: "Its steps and their samples are discarded; check its data and the learning rate",
    _EXCLUDED: "Its steps and their samples are discarded; check its data, or raise norm_limit",
}
_HISTORY = 8  # rounds for papilio top
_MINER_LEAD = 4  # with audits, a miner counts with at most so many times a validator's work
_LARGEST_COUNT = 1 << 40


def bounded(value: float, most: int) -> int:
    """A count that a miner may have reported. NaN becomes 0."""
    return int(min(value, most)) if value > 0 else 0


class _Entry(NamedTuple):
    step: float  # negative without an offer
    steps: float
    samples: float
    units: float
    norm: float
    digest: float
    intact: float  # the outer weights have not changed since the last round
    weight: float  # the group's option
    last: float


@dataclasses.dataclass
class Result:
    last: bool  # no member has unsent progress
    units: dict[int, int]  # that each member is through with
    rejected: bool = False  # this member's progress
    round: Round | None = None


class Averaging:
    def __init__(self, job: OuterJob) -> None:
        self.history: collections.deque[Round] = collections.deque(maxlen=_HISTORY)
        self._job = job
        self._membership = job.membership
        self._weights = job.replica.weights
        self._totals = job.replica.totals
        self._misses = 0  # rounds in a row in which this member did not count
        self.restart_clock()

    def restart_clock(self) -> None:
        self._began = time.monotonic()
        self._sent = self._job.backend._engine_stats().get("bytes.sent", 0)

    def run(self, offer: Offer, last: bool) -> Result | None:
        """A collective. Returns None if this rank has been evicted."""
        membership = self._membership
        self._weights.begin_round()
        entries = self._compare(offer, last)
        skipped = self._judge(entries)
        self._share_schedule(offer, entries, skipped)
        samples = {rank: int(one.samples) for rank, one in entries.items() if rank not in skipped}
        began = time.monotonic()
        if samples and membership.joined:
            skipped |= dict.fromkeys(self._average(samples, entries), _LOST)
        if not membership.joined:
            return None
        seconds = time.monotonic() - began
        # Data that has spoiled one member's weights could spoil the next one's, so it is dropped.
        units = {
            r: int(e.units) for r, e in entries.items() if skipped.get(r) not in (_LOST, _BANNED)
        }
        result = Result(all(one.last for one in entries.values()), units)
        if any(one.steps for one in entries.values()):
            norm = self._step() if samples else 0.0
            result.round = self._record(entries, skipped, seconds, norm)
            result.rejected = skipped.get(membership.rank, _IDLE) not in (_IDLE, _LATE)
            self._explain(skipped.get(membership.rank, _IDLE))
        self._weights.end_round()
        return result

    def _compare(self, offer: Offer, last: bool) -> dict[int, _Entry]:
        """Also repairs outer weights that differ."""
        job, digest = self._job, self._weights.digest()
        norm = self._weights.norm() if offer.steps else -1
        intact = digest == self._weights.expected_digest
        weight = job.backend._settings.as_dict()["weight"]
        own = _Entry(
            offer.step, offer.steps, offer.samples, offer.units, norm, digest, intact, weight, last
        )
        entries = {rank: _Entry(*row) for rank, row in self._membership.gather(own).items()}
        trusted = roles.trusted(job.backend, entries)
        entries = self._limit_claims(entries, trusted)
        if len({one.digest for one in entries.values()}) > 1:
            if not intact:
                self._membership.say("this rank's outer weights are damaged; test its memory")
            lacks = not intact and any(one.intact for one in trusted.values())
            job.states_received += synchronize(self._membership, job.replica, lacks)
        return entries

    def _limit_claims(
        self, entries: dict[int, _Entry], trusted: dict[int, _Entry]
    ) -> dict[int, _Entry]:
        totals, steps, samples = self._totals, _LARGEST_COUNT, _LARGEST_COUNT
        if self._job.settings.audit:
            for one in trusted.values():
                totals.most_steps = max(totals.most_steps, int(one.steps))
                totals.most_samples = max(totals.most_samples, int(one.samples))
            steps, samples = _MINER_LEAD * totals.most_steps, _MINER_LEAD * totals.most_samples
            entries = {rank: one._replace(weight=one.weight > 0) for rank, one in entries.items()}
        return entries | {
            rank: one._replace(
                steps=bounded(one.steps, steps),
                samples=bounded(one.samples, samples if one.steps >= 1 else 0),
                units=bounded(one.units, _LARGEST_COUNT),
                norm=math.inf if math.isnan(one.norm) else one.norm,
                weight=1,
            )
            for rank, one in entries.items()
            if rank not in trusted
        }

    def _judge(self, entries: dict[int, _Entry]) -> dict[int, str]:
        """Returns the members that do not count, with the reasons."""
        judge, every = self._job.check.judge, self._job.rule.every
        rows = {r: Row(e.norm / max(1, e.steps / every), 0, 0, 0) for r, e in entries.items()}
        for rank in rows.keys() & judge.excluded.keys():  # job.batches() gives them no data
            rows[rank] = rows[rank]._replace(norm=max(rows[rank].norm, math.ulp(0)))
        spoiled = dict.fromkeys(rows, Evidence(True, 0, []))
        for text in judge.judge(rows, spoiled, (), roles.miners(self._job.backend)).messages:
            text = text.replace("gradient", "weight update").replace(" steps", " rounds")
            self._membership.say(text)
        reasons = {
            _IDLE: [r for r, one in entries.items() if not one.samples * one.weight],
            _LATE: [r for r, one in entries.items() if one.step < 0],
            _BANNED: entries.keys() & self._membership.banned,
            _EXCLUDED: entries.keys() & judge.excluded.keys(),
            _NOT_FINITE: [r for r, one in entries.items() if one.norm == math.inf],
        }
        return {rank: why for why, ranks in reasons.items() for rank in ranks}

    def _share_schedule(self, offer: Offer, entries: dict[int, _Entry], skipped: dict) -> None:
        position, backend = self._job.position, self._job.backend
        entries = roles.trusted(backend, entries)
        ahead = [rank for rank, one in entries.items() if one.step >= position.step]
        for rank in sorted(ahead, key=lambda rank: (-entries[rank].step, rank in skipped)):
            own = offer.schedule if rank == backend.rank() else b""
            if schedule := exchange.gather_bytes(backend, own).get(rank):
                position.step, self._totals.schedule = int(entries[rank].step), schedule
                return

    def _average(self, samples: dict[int, int], entries: dict[int, _Entry]) -> set[int]:
        """Leaves the mean in the buffer. Returns the ranks that are missing from a part of it."""
        job, mean = self._job, sum(samples.values()) / len(samples)
        self._weights.scale(samples.get(self._membership.rank, 0) / mean)
        buffer = self._weights.buffer
        if job.settings.audit and job.accounts:
            # Like a random walk, progress grows with the root of the steps.
            lengths = {rank: math.sqrt(entries[rank].steps / job.rule.every) for rank in samples}
            scales = {rank: n / mean * lengths[rank] for rank, n in samples.items()}
            directions = Directions(job.backend, scales, job.check.judge.peak)
            chunks = exchange.average(job.backend, buffer, job.rule.codec, directions.clipping)
            job.accounts.audits += directions.audits(buffer.dtype, job.position.step)
        else:
            chunks = exchange.average(job.backend, buffer, job.rule.codec)
        self._weights.normalize(
            chunks, {r: n / mean * entries[r].weight for r, n in samples.items()}
        )
        return {rank for chunk in chunks for rank in samples.keys() - chunk.contributors}

    def _step(self) -> float:
        if (norm := self._weights.norm()) < math.inf:
            self._weights.step(self._job.rule.outer_lr, self._job.rule.outer_momentum)
        else:
            self._membership.say("the mean of this round is not finite, and is not applied")
        return norm

    def _record(
        self, entries: dict[int, _Entry], skipped: dict, seconds: float, norm: float
    ) -> Round:
        totals, began, sent = self._totals, self._began, self._sent
        samples = {rank: int(one.samples) for rank, one in entries.items() if rank not in skipped}
        if self._job.accounts:
            self._job.accounts.count(samples, steps=WINDOW)  # each round gets a line
        totals.rounds += 1
        totals.samples += sum(samples.values())
        totals.longest = int(max(one.steps for one in entries.values()))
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
        self._misses = 0 if why == _IDLE else self._misses + 1
        if self._misses.bit_count() == 1:
            self._membership.say(
                f"this rank did not count in round {self._totals.rounds} ({self._misses} in a "
                f"row), because {why}. {_REMEDIES[why]}"
            )
