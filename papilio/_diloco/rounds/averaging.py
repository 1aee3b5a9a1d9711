"""Carries out one round: the weighted mean of the members' progress, and the outer step."""

import collections
import math
import time
from typing import NamedTuple

from papilio import _native
from papilio._diloco.model import orthogonal
from papilio._diloco.records import Round, Step
from papilio._diloco.rounds.handoff import Offer
from papilio._diloco.rounds.means import Mean
from papilio._diloco.rounds.miners import OTHERS, Contribution, Miners
from papilio._diloco.rounds.pace import Pace
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._diloco.rules import noise, outer_rules, round_rules
from papilio._diloco.rules.round_rules import AUDITS, IDLE, LOST, REMEDIES, Entry, Result
from papilio._job.audits.accounts import WINDOW
from papilio._job.audits.directions import Directions
from papilio._reports import Chunk
from papilio._state import finite

_IDLE_ROUNDS = 3


class _Average(NamedTuple):
    chunks: list[Chunk]
    factors: dict[int, float]  # with which the members' progress is in it
    alone: bool

    @property
    def lost(self) -> set[int]:
        return {rank for one in self.chunks for rank in self.factors.keys() - one.contributors}


class Averaging:
    def __init__(
        self,
        training: DiLoCoTraining,
        miners: Miners,
        host: int,
        overlap: bool,
        history: collections.deque[Round],
    ) -> None:
        self.history = history
        self._training = training
        self._job = training.job
        self._miners = miners
        self._host = host
        self._pace = Pace(training, overlap)
        self._rule = training.rule
        self._judge = training.judge
        self._membership = training.membership
        self._weights = training.replica.weights
        self._totals = training.replica.totals
        self._replica = training.replica
        self._catch_up = training.catch_up
        self._matrices = training.matrices()
        self._noise = noise.NoiseShare()
        self._has_advised = False
        self._idle = 0  # rounds in a row that have changed no weight
        self._ruined = 0  # rounds in a row in which no progress was finite
        self._misses = 0  # rounds in a row in which this member did not count
        self.restart_clock()

    def restart_clock(self) -> None:
        self._started = time.monotonic()  # of the last round
        self._restart_counters()

    def _restart_counters(self) -> None:
        self._began = time.monotonic()
        self._sent = self._job.group.engine_stats().get("bytes.sent", 0) + self._miners.bytes_sent

    def run(self, offer: Offer, last: bool, collected: float) -> Result | None:
        """A collective, after the miners' updates have taken ``collected`` seconds to arrive.

        Returns None if this rank has been evicted.
        """
        membership, started = self._membership, time.monotonic()
        own = self._prepare(offer, last)
        work = time.monotonic() - started
        entries = self._compare(own)
        if not membership.joined:
            return None
        if self._job.settings.audit:
            entries = round_rules.without_weights(entries)
        length = round_rules.usual_steps(entries, self._training.every)
        verdict = round_rules.judge_progress(entries, self._judge, length)
        for one in verdict.findings:
            membership.say(one.describe(update="weight update", period="round"))
        excluded = {*self._judge.excluded, *verdict.culprits}
        skipped = round_rules.skipped_members(entries, membership.banned, excluded)
        self._share_schedule(offer, entries, skipped)
        is_sound = own.steps and skipped.get(membership.rank, IDLE) == IDLE
        mined = self._miners.admit(own if is_sound else None, length)
        self._require_finite_progress(entries, mined)
        steps = {rank: 0 if rank in skipped else one.steps for rank, one in entries.items()}
        of_miners = {OTHERS: max((one.steps for one in mined), default=0)}
        round_rules.add_work(self._totals, steps | (of_miners if self._miners.present else {}))
        statistics, places = self._share_statistics(offer, entries, skipped), None
        if self._job.position.shards:
            places = self._job.group.gather_bytes(round_rules.pack_places(offer.places)).validators
        began = time.monotonic()
        average = self._average(entries, skipped, mined) if membership.joined else None
        if not membership.joined:
            return None
        seconds, lost = time.monotonic() - began, average.lost if average else set()
        skipped |= dict.fromkeys(lost - skipped.keys(), LOST)
        result = round_rules.conclude(entries, skipped, membership.rank)
        result = result._replace(
            last=result.last and not mined, statistics=statistics, places=places
        )
        trained = any(one.steps for one in entries.values()) or any(one.steps for one in mined)
        counted = {rank: one for rank, one in entries.items() if rank not in skipped}
        best = max((one.samples for one in counted.values()), default=0)
        reasons = self._miners.commit(lost, self._totals.rounds + trained, best)
        if trained:
            mined = [one for one in mined if one.home not in lost]
            norm, mean = self._step(average, counted, mined) if average else (0.0, None)
            self._estimate_noise(counted, mined, norm)
            one_round = self._record(entries, mined, reasons | skipped, seconds + collected, norm)
            self._miners.on_round(one_round, mean)
            result = result._replace(round=one_round)
            self._explain(skipped.get(membership.rank, IDLE))
            # Longer rounds make more progress, which must not look like a fault.
            wishes = (one.wish for one in entries.values())
            self._judge.peak *= outer_rules.adapt(self._rule, self._totals, wishes)
            work += time.monotonic() - began - seconds
            self._pace.on_round(
                self._totals.longest, started - self._started, seconds, collected, work
            )
            self._started = started
        self._weights.end_round()
        return result

    def _require_finite_progress(
        self, entries: dict[int, Entry], mined: list[Contribution]
    ) -> None:
        has_miners = any(one.weight for one in mined)
        self._ruined = round_rules.count_ruined_rounds(self._ruined, entries, has_miners)
        if self._ruined >= round_rules.MOST_RUINED_ROUNDS:
            cause = f"all members' weights have had NaN or Inf in the last {self._ruined} rounds"
            raise finite.stopped(self._membership.rank, self._job.position, cause)

    def _prepare(self, offer: Offer, last: bool) -> Entry:
        """Leaves this member's progress in the buffer."""
        weights = self._weights
        norm, digest = weights.begin_round(), weights.digest()
        if offer.steps and norm < math.inf:
            orthogonal.orthogonalize_progress(weights, self._matrices)
        return Entry(
            *(offer.step, offer.steps, offer.samples, offer.units),
            norm=norm if offer.steps else -1,
            digest=digest,
            intact=digest == weights.expected_digest,
            weight=self._job.group.option("weight"),
            last=last,
            host=self._host,
            wish=self._pace.wish,
            replays=offer.replays,
            trained=sum(p.numel() for p in weights.parameters if p.requires_grad),
        )

    def _share_statistics(self, offer: Offer, entries: dict[int, Entry], skipped: dict) -> bytes:
        donor, lagging = round_rules.statistics_flow(entries.keys(), self._totals.work, skipped)
        if not (lagging and self._replica.has_statistics):
            return b""
        rank = self._membership.rank
        texts = self._job.group.gather_bytes(offer.statistics if rank == donor else b"", limit=0)
        return texts.validators.get(donor, b"") if rank in lagging else b""

    def _compare(self, own: Entry) -> dict[int, Entry]:
        """Also repairs outer weights that differ."""
        entries = self._membership.gather(own).validators
        if len({one.digest for one in entries.values()}) > 1:
            if not own.intact:
                self._membership.say("this rank's outer weights are corrupted; test its memory")
            others = any(one.intact for one in entries.values())
            self._job.synchronize(not own.intact and others)
        return entries

    def _share_schedule(self, offer: Offer, validators: dict[int, Entry], skipped: dict) -> None:
        position, group = self._job.position, self._job.group
        for rank in round_rules.schedule_donors(validators, skipped, position.step):
            own = offer.schedule if rank == group.rank else b""
            if schedule := group.gather_bytes(own).validators.get(rank):
                position.step, self._totals.schedule = validators[rank].step, schedule
                return

    def _average(
        self, entries: dict[int, Entry], skipped: dict, mined: list[Contribution]
    ) -> _Average | None:
        """Leaves the average of the scaled progress in the buffer, if anybody has some."""
        samples = {rank: one.samples for rank, one in entries.items() if rank not in skipped}
        if any(one.weight for one in mined):
            return self._average_with_miners(entries, samples, mined)
        if not samples:
            return None
        if len(entries) == 1:
            return self._own_average()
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
            chunks = job.group.average(buffer, self._rule.mean_codec, directions.clipping)
            job.accounts.audits += directions.audits(buffer.dtype, job.position.step)
        else:
            chunks = job.group.average(buffer, self._rule.mean_codec)
        factors = {rank: n / mean * entries[rank].weight for rank, n in samples.items()}
        return _Average(chunks, factors, alone=False)

    def _own_average(self) -> _Average:
        """The only validator needs no all-reduce, which would round its buffer."""
        rank = self._membership.rank
        chunk = Chunk(0, len(self._weights.buffer), "local", (rank,), 1.0)
        return _Average([chunk], {rank: 1.0}, alone=True)

    def _average_with_miners(
        self, entries: dict[int, Entry], samples: dict[int, int], mined: list[Contribution]
    ) -> _Average:
        """Each validator sends a weighted sum, to which the group must not apply its own weight."""
        own = {rank: count * entries[rank].weight for rank, count in samples.items()}
        totals = collections.Counter(own)
        for one in mined:
            totals[one.home] += one.weight
        mean = math.fsum(totals.values()) / len(totals)
        self._weights.scale(own.get(self._membership.rank, 0) / mean)
        self._miners.add(1 / mean)
        if len(entries) == 1:
            return self._own_average()
        equally = _native.load().Clipping.without_limit()
        chunks = self._job.group.average(self._weights.buffer, self._rule.mean_codec, equally)
        factors = {rank: total / mean for rank, total in totals.items()}
        return _Average(chunks, factors, alone=False)

    def _step(
        self, average: _Average, counted: dict[int, Entry], mined: list[Contribution]
    ) -> tuple[float, Mean | None]:
        """Returns the norm of the mean, and the mean itself if it was applied and is wanted."""
        samples = {rank: one.samples * one.weight for rank, one in counted.items()}
        samples |= {one.rank: one.weight for one in mined}
        hosts = {r: one.host for r, one in counted.items()} | {one.rank: one.rank for one in mined}
        steps = max([0, *(one.steps for one in counted.values()), *(one.steps for one in mined)])
        pool = outer_rules.machines(samples, hosts)
        step = outer_rules.next_step(self._rule, self._totals, pool, steps)
        mean = None
        if (norm := self._weights.norm_of_mean(average.chunks, average.factors)) < math.inf:
            mean = self._apply(average, step)
        else:
            self._membership.say("the mean of this round is not finite, and is not applied")
        self._idle = 0 if norm else self._idle + 1
        if self._idle == _IDLE_ROUNDS:
            self._replica.say_once(
                f"the last {_IDLE_ROUNDS} rounds have changed no weight; check that the learning "
                "rate is above 0, and that the loss depends on the trained parameters"
            )
        return norm, mean

    def _apply(self, average: _Average, step: Step) -> Mean | None:
        chunks, factors, alone = average
        catch_up = self._catch_up
        is_missed = bool(catch_up and catch_up.wants_mean())
        is_wanted = is_missed or self._miners.listens
        # Over links, somebody may download the mean from another validator.
        if not (is_wanted or (catch_up and not alone)):
            self._weights.step(step, chunks, factors)
            return None
        before = self._weights.expected_digest
        mean = self._training.means.encode_and_apply(chunks, factors, step, alone, is_wanted)
        if catch_up and mean and is_missed:
            catch_up.record(before, mean)
        return mean

    def _estimate_noise(
        self, counted: dict[int, Entry], mined: list[Contribution], norm: float
    ) -> None:
        terms = [
            noise.Term(own.host, own.samples * own.weight, own.norm) for own in counted.values()
        ]
        terms += [noise.Term(sent.rank, sent.weight, sent.norm) for sent in mined]
        self._noise.add_round(terms, norm)
        is_first = self._membership.rank == min(self._membership.members)
        if is_first and not self._has_advised and noise.is_saturated(self._noise.value):
            self._has_advised = True
            self._membership.say(noise.advice(self._noise.value))

    def _record(
        self,
        entries: dict[int, Entry],
        mined: list[Contribution],
        skipped: dict,
        seconds: float,
        norm: float,
    ) -> Round:
        totals, began, sent = self._totals, self._began, self._sent
        samples = {rank: one.samples for rank, one in entries.items() if rank not in skipped}
        if self._job.accounts:
            self._job.accounts.count(samples, steps=WINDOW)  # each round gets a line
        samples |= {rank: n for one in mined for rank, n in one.samples.items() if n}
        totals.rounds += 1
        self._job.position.saved = None  # a slower member's progress adds no step
        totals.samples += sum(samples.values())
        totals.longest = max([*(one.steps for one in entries.values()), *(m.steps for m in mined)])
        self._restart_counters()
        self.history.append(
            Round(
                number=totals.rounds,
                step=self._job.position.step,
                members=sorted({*entries, *samples, *skipped}),
                samples=samples,
                skipped=skipped,
                bytes_sent=int(self._sent - sent),
                seconds=self._began - began,
                transfer_seconds=seconds,
                update_norm=norm,
                digest=self._weights.expected_digest,
                noise_share=self._noise.value,
            )
        )
        return self.history[-1]

    def _explain(self, why: str) -> None:
        self._misses = 0 if why in (IDLE, AUDITS) else self._misses + 1
        if self._misses.bit_count() == 1:
            self._membership.say(
                f"this rank did not count in round {self._totals.rounds} ({self._misses} in a "
                f"row), because {why}. {REMEDIES[why]}"
            )
