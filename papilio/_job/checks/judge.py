"""The rules of the continuous check. They are pure, so all members reach the same verdict."""

import dataclasses
import math
import statistics
from collections.abc import Collection
from typing import NamedTuple

from papilio._job.checks import strikes
from papilio._job.checks.findings import Finding, Kind
from papilio._job.transfer.donors import prevailing, rivals
from papilio._state.records import Record

_FIRST_TERM = 4  # clean steps that an excluded rank has to show; each relapse doubles it
_TERM_HALVES = 1000  # steps
_RUNNING = 8  # steps in a row before zeros or overflows are blamed on a rank
_WARN_RATIO = 100.0
_EARLY_STEPS, _EARLY_MARGIN = 8, 100.0  # the first norms say little about the usual range
_LONGEST_ROUNDING_INTERVAL = 1024  # steps
_ABSURD_TOLERANCE = 1e11  # of weights in which a high bit of an exponent has flipped


class Row(NamedTuple):
    """What each member reports before an optimizer step."""

    norm: float  # of its own unscaled gradient; inf if not finite, negative without one
    scale: float  # of its GradScaler; 0 without one
    weights: float  # a checksum of this step's window of the parameters
    hyperparameters: float


class Evidence(NamedTuple):
    """What each member adds when the rows are suspicious."""

    spoiled: bool  # the averaged gradient is not finite
    tolerance: float  # the distance between two sketches that rounding can explain
    sketch: list[float]  # of the window


@dataclasses.dataclass
class Verdict:
    skip: bool = False  # the averaged gradient must not be applied
    culprits: set[int] = dataclasses.field(default_factory=set)  # their state must not prevail
    resync: bool = False
    repair: set[int] = dataclasses.field(default_factory=set)  # these must take over the state
    diverged: set[int] = dataclasses.field(default_factory=set)  # those of them that differ
    scale: float | None = None  # the loss scale to return to
    findings: list[Finding] = dataclasses.field(default_factory=list)
    has_overflow: bool = False  # on any rank
    rivals: list[int] = dataclasses.field(default_factory=list)  # any of them may be the right one

    def add(self, other: "Verdict") -> None:
        """Takes over what a repair needs to know."""
        self.culprits |= other.culprits
        self.resync |= other.resync
        self.repair |= other.repair
        self.diverged |= other.diverged
        self.has_overflow |= other.has_overflow


@dataclasses.dataclass
class Judge(Record):
    norm_limit: float
    count: int = 0
    peak: float = 0.0  # the largest norm that was accepted
    excluded: dict[int, int] = dataclasses.field(default_factory=dict)  # clean steps still owed
    terms: dict[int, int] = dataclasses.field(default_factory=dict)
    zeros: dict[int, int] = dataclasses.field(default_factory=dict)
    overflows: dict[int, list[float]] = dataclasses.field(default_factory=dict)  # their scales
    rounding_interval: int = 1
    next_rounding_resync: int = 0
    spoiled_by: strikes.Strikes = dataclasses.field(default_factory=dict)
    bad_steps: int = 0  # in a row, whose averaged gradient was not finite
    present: list[int] = dataclasses.field(default_factory=list)  # in the previous step
    trained: int = 0  # the most elements that a member of DiLoCo has trained

    @property
    def limit(self) -> float:
        """The norm beyond which an update is not accepted."""
        margin = _EARLY_MARGIN if self.count <= _EARLY_STEPS else 1
        return self.peak * self.norm_limit * margin if self.peak else math.inf

    def needs_evidence(self, rows: dict[int, Row]) -> bool:
        """A rank that is lost may have contributed a gradient that no row describes."""
        overflow = any(row.norm == math.inf for r, row in rows.items() if r not in self.excluded)
        has_lost_rank = not self.count or not rows.keys() >= {*self.present}
        return overflow or has_lost_rank or len({row.weights for row in rows.values()}) > 1

    def follow_unfreezing(self, trained: int) -> None:
        """The norm of an update grows with the root of the number of trained elements."""
        if trained > self.trained > 0:
            self.peak *= math.sqrt(trained / self.trained)
        self.trained = max(self.trained, trained)

    def judge(
        self,
        rows: dict[int, Row],
        evidence: dict[int, Evidence],
        returned: Collection[int],
        miners: Collection[int] = (),
        clipped: bool = False,
        unrepaired: Collection[int] = (),
    ) -> Verdict:
        """Miners are judged, but count in no majority. If their gradients are ``clipped``, they
        cannot make the others skip a step either."""
        verdict = Verdict(has_overflow=any(row.norm == math.inf for row in rows.values()))
        trusted = {rank: row for rank, row in rows.items() if rank not in miners} or rows
        rows = trusted | rows  # validators come first
        self.count += 1
        self.present = list(rows)
        if self.count % _TERM_HALVES == 0:
            self.terms = {r: term // 2 for r, term in self.terms.items() if term > _FIRST_TERM}
        if trusted.keys() <= self.excluded.keys():
            self.excluded = {
                r: n for r, n in self.excluded.items() if r in rows and r not in trusted
            }
        self._judge_weights(rows, trusted, evidence, {*unrepaired, *self.excluded}, verdict)
        self._judge_hyperparameters(rows, trusted, returned, verdict)
        spoiled = any(one.spoiled for rank, one in evidence.items() if rank in trusted)
        peak = self._judge_norms(rows, trusted, spoiled, verdict)
        verdict.skip = any(rank in trusted or not clipped for rank in verdict.culprits)
        scale = trusted[min(trusted)].scale
        verdict.skip |= spoiled and not (scale or clipped)  # a GradScaler skips by itself
        is_bad = spoiled and scale <= 1 and (verdict.skip or not clipped)
        # A second optimizer may step without a backward pass of its own.
        if any(row.norm >= 0 for row in trusted.values()) or is_bad:
            self.bad_steps = self.bad_steps + 1 if is_bad else 0
        if not verdict.skip:
            self.peak = max(self.peak, peak)
        verdict.repair |= verdict.diverged
        if verdict.repair >= trusted.keys():  # some rank has to be the donor
            verdict.repair = set(verdict.diverged)
        verdict.resync |= bool(verdict.repair or verdict.culprits & trusted.keys())
        return verdict

    def _judge_weights(
        self,
        rows: dict[int, Row],
        trusted: dict[int, Row],
        evidence: dict[int, Evidence],
        suspects: Collection[int],
        verdict: Verdict,
    ) -> None:
        if len({row.weights for row in rows.values()}) == 1:
            return

        def agree(one: int, other: int) -> bool:
            if rows[one].weights == rows[other].weights:
                return True
            if one not in evidence or other not in evidence:
                return False
            distance = math.dist(evidence[one].sketch, evidence[other].sketch)
            return distance <= min(evidence[one].tolerance, evidence[other].tolerance)

        sane = [r for r in evidence if r in trusted and evidence[r].tolerance < _ABSURD_TOLERANCE]
        sound = [rank for rank in sane if rows[rank].norm < self.limit]
        camps = {rank: next(other for other in rows if agree(rank, other)) for rank in rows}
        votes = {rank: camps[rank] for rank in sound or sane or trusted}
        votes = {rank: votes[rank] for rank in rivals(votes) if rank not in suspects} or votes
        common, verdict.rivals = prevailing(votes, ()), rivals(votes)
        for rank in (rank for rank in rows if camps[rank] != common):
            verdict.culprits |= {rank} - self.excluded.keys()
            verdict.diverged.add(rank)
            verdict.findings.append(Finding(rank, Kind.WEIGHTS, {"other": common}))
        if not verdict.diverged and self.count >= self.next_rounding_resync:
            verdict.resync = True
            self.rounding_interval = min(4 * self.rounding_interval, _LONGEST_ROUNDING_INTERVAL)
            self.next_rounding_resync = self.count + self.rounding_interval

    def _judge_hyperparameters(
        self,
        rows: dict[int, Row],
        trusted: dict[int, Row],
        returned: Collection[int],
        verdict: Verdict,
    ) -> None:
        values = {r: row.hyperparameters for r, row in rows.items() if r not in verdict.diverged}
        if len(set(values.values())) == 1:
            return
        votes = {rank: value for rank, value in values.items() if rank in trusted}
        # Ranks that returned together can agree on a wrong schedule, so they do not outvote others.
        common = prevailing({r: v for r, v in votes.items() if r not in returned} or votes, ())
        for rank in (rank for rank in values if values[rank] != common):
            verdict.diverged.add(rank)
            verdict.findings.append(Finding(rank, Kind.HYPERPARAMETERS, {}))

    def _judge_norms(
        self, rows: dict[int, Row], trusted: dict[int, Row], spoiled: bool, verdict: Verdict
    ) -> float:
        """Returns the largest finite norm that counts."""
        norms = {rank: row.norm for rank, row in rows.items() if row.norm >= 0}
        counted = [norm for r, norm in norms.items() if r in trusted and r not in self.excluded]
        finite = [norm for norm in counted if norm < math.inf]
        median = statistics.median_low(finite) if finite else 0.0
        # The median alone would blame the only rank with a hard batch once the loss is near zero.
        usual = max(median, self.peak) or math.inf
        limit = usual * self.norm_limit * (_EARLY_MARGIN if self.count <= _EARLY_STEPS else 1)
        for rank, norm in norms.items():
            self._count_zeros(rank, norm == 0 < median, verdict)
            scale = trusted.get(rank, trusted[min(trusted)]).scale
            if norm < math.inf:
                self.overflows.pop(rank, None)
            if rank in self.excluded:
                self._serve(rank, norm < limit)
            elif norm == math.inf:
                if spoiled and not scale:
                    finding = Finding(rank, Kind.NOT_FINITE, {})
                    self._strike(finding, rank in trusted, bool(finite), verdict)
                elif spoiled and 2 * len(finite) >= len(counted) > 0:  # or the scale is too high
                    self._judge_overflow(rank, scale, verdict)
            elif norm > min(limit, _WARN_RATIO * usual):
                facts = {"norm": norm, "ratio": norm / usual, "limit": self.norm_limit}
                if norm > limit:
                    self._strike(Finding(rank, Kind.NORM, facts), rank in trusted, True, verdict)
                else:
                    verdict.findings.append(Finding(rank, Kind.NORM, facts))
        return max(finite, default=0.0)

    def _strike(
        self, finding: Finding, is_trusted: bool, others_are_fine: bool, verdict: Verdict
    ) -> None:
        """The rank has spoiled this step. It is excluded only if its host is to blame."""
        rank = finding.rank
        if others_are_fine and is_trusted:
            strikes.add(self.spoiled_by, rank, self.count)
        is_host = rank in verdict.diverged or strikes.blames_host(self.spoiled_by, rank, self.count)
        if others_are_fine and (is_host or not is_trusted):
            return self._exclude(finding, verdict)
        verdict.culprits.add(rank)
        verdict.findings.append(finding)

    def _count_zeros(self, rank: int, zero: bool, verdict: Verdict) -> None:
        self.zeros[rank] = self.zeros.get(rank, 0) + 1 if zero else 0
        if self.zeros[rank] == _RUNNING:  # masked batches are legitimate, so this only warns
            verdict.findings.append(Finding(rank, Kind.ZEROS, {"count": _RUNNING}))

    def _judge_overflow(self, rank: int, scale: float, verdict: Verdict) -> None:
        scales = self.overflows.setdefault(rank, [])
        scales.append(scale)
        if len(scales) >= _RUNNING and scale <= 1:
            verdict.scale = self.overflows.pop(rank)[0]
            self._exclude(Finding(rank, Kind.OVERFLOWS, {}), verdict)

    def _exclude(self, finding: Finding, verdict: Verdict) -> None:
        rank = finding.rank
        term = 2 * self.terms[rank] if rank in self.terms else _FIRST_TERM
        self.terms[rank] = self.excluded[rank] = term
        verdict.culprits.add(rank)
        verdict.repair.add(rank)
        verdict.findings.append(finding._replace(term=term))

    def _serve(self, rank: int, clean: bool) -> None:
        self.excluded[rank] = (
            self.excluded[rank] - 1 if clean else self.terms.get(rank, _FIRST_TERM)
        )
        if self.excluded[rank] == 0:
            del self.excluded[rank]
