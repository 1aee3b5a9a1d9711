"""Turns verified lines into scores. Nothing that a member reports about itself counts."""

import bisect
import collections
import dataclasses
import itertools
import statistics
from collections.abc import Iterable
from typing import NamedTuple

from papilio._ledger import bans
from papilio._ledger.lines import Line, Report
from papilio._membership.invitations import decisions
from papilio._membership.invitations.decisions import Decision

_LOCAL_RTT = 1e-3  # seconds; differences below this come from the scheduler, not from the network
# Scores sum to 1, so the few steps before all audits began to fail would earn the whole reward.
_LEAST_VERIFIED = 0.1  # of a member's verified and failed samples
_FULL_CREDIT = 0.97  # the agreement from which an audit of format 3 paid all samples
_RATES = 15  # the latest ones that count of a miner, for each observer


class Weights(NamedTuple):
    compute: float = 0.75
    bandwidth: float = 0.15
    latency: float = 0.10


DEFAULT_WEIGHTS = Weights()


@dataclasses.dataclass(frozen=True)
class Score:
    """What the validators have observed of one member, over all windows of a ledger.

    Attributes:
        id: identifies the member within the job, also after a restart.
        name: the name in its invitation, which may be empty.
        ranks: the ranks that it has held.
        score: its share of the reward. All scores sum to 1, unless nobody has earned anything.
        samples: its samples that counted.
        bandwidth: its upload rate in bytes per second, or None if that was not measured.
        rtt: its round-trip time in seconds, or None.
        audits: how often its work was recomputed.
        failed_audits: how many of these audits it failed.
        convicted_at: the step of its conviction, or None if it has none or was pardoned since.
        reason: why it was convicted.
        unverified: how many of its samples are not paid: the pending and the failed ones.
        pardoned: the time of the owner's latest pardon, or None.
        revoked: the time at which the owner revoked its invitation, or None.
        pending: how many of its samples await an audit.
        trials: how often its work was recomputed in a trial, which never changes the model.
        failed_trials: how many of these trials it failed.
        verified: how many of its samples are paid. It is computed from the other fields.
        failed: how many will not be paid, because audits could not confirm them. It is also
            computed.
    """

    id: str
    name: str
    ranks: tuple[int, ...]
    score: float
    samples: int
    bandwidth: float | None
    rtt: float | None
    audits: int
    failed_audits: int
    convicted_at: int | None
    reason: str
    unverified: int = 0
    pardoned: str | None = None
    revoked: str | None = None
    pending: int = 0
    trials: int = 0
    failed_trials: int = 0
    # They are fields so that Score(**member) accepts the output of `papilio scores --json`.
    verified: int = 0
    failed: int = 0

    def __post_init__(self) -> None:
        object.__setattr__(self, "verified", self.samples - self.unverified)
        object.__setattr__(self, "failed", self.unverified - self.pending)

    def __setstate__(self, state: dict) -> None:
        """Pickles of earlier versions lack the computed fields."""
        vars(self).update(state)
        self.__post_init__()


@dataclasses.dataclass
class Account:
    name: str = ""
    ranks: set[int] = dataclasses.field(default_factory=set)
    samples: int = 0
    rates: dict[str, list[int]] = dataclasses.field(default_factory=dict)  # by the observer's id
    rtt_sum: float = 0.0
    rtt_count: int = 0
    audits: int = 0
    failed_audits: int = 0
    convicted_at: int | None = None
    reason: str = ""
    pending: int = 0
    failed: int = 0
    trials: int = 0
    failed_trials: int = 0
    pardoned: str | None = None
    revoked: str | None = None
    has_home: bool = False  # it is a miner of DiLoCo
    always_measured: bool = False  # since format 4, a home measures the link with every upload
    first_window: int = 0  # with samples

    def add_samples(self, samples: int, window: int) -> None:
        self.samples += samples
        if samples and not self.first_window:
            self.first_window = window

    @property
    def verified(self) -> int:
        return self.samples - self.pending - self.failed

    @property
    def forfeits(self) -> bool:
        return self.convicted_at is not None or (self.revoked or "") > (self.pardoned or "")

    @property
    def earned(self) -> int:
        mostly_failed = self.verified < _LEAST_VERIFIED * (self.verified + self.failed)
        return 0 if self.forfeits or mostly_failed else self.verified

    @property
    def bandwidth(self) -> float | None:
        # Of two figures the higher one counts, because a slow observer can only lower a rate.
        rates = [statistics.median_high(some) for some in self.rates.values()]
        return float(statistics.median_high(rates)) if rates else None

    @property
    def rtt(self) -> float | None:
        return self.rtt_sum / self.rtt_count / 1e6 if self.rtt_count else None


def _median(values: Iterable[float | None]) -> float:
    return statistics.median([value for value in values if value is not None] or [0])


def _weighted_median(pairs: Iterable[tuple[float | None, int]]) -> float:
    """Many small keys cannot move it."""
    known = sorted((value, weight) for value, weight in pairs if value is not None)
    sums = list(itertools.accumulate(weight for _, weight in known))
    return known[bisect.bisect_left(sums, sums[-1] / 2)][0] if known else 0


def _settle(account: Account, entry: dict) -> None:
    """No sample is decided twice, even if a restarted job repeats an audit."""
    account.pending -= min(entry["verified"], account.pending)
    failed = min(entry["failed"], account.pending)
    account.pending -= failed
    account.failed += failed


def _settle_format_3(account: Account, entry: dict) -> None:
    """That format has no failed samples, but they follow from the audits by its rules of pay."""
    unverified = max(0, account.pending + account.failed - entry["verified"])
    if not all(audit["passed"] for audit in entry["audits"]):
        account.failed = unverified
    elif entry["audits"]:
        agreement = 1 - min(audit["error_ppm"] for audit in entry["audits"]) / 1e6
        if 0 < agreement < _FULL_CREDIT:
            account.failed += round(entry["verified"] * ((_FULL_CREDIT / agreement) ** 2 - 1))
    account.failed = min(account.failed, unverified)
    account.pending = unverified - account.failed


class Tally:
    def __init__(self) -> None:
        self.accounts: dict[str, Account] = {}
        self.signed: collections.Counter[str] = collections.Counter()  # lines, by the author's id
        self.step = 0
        self.windows = 0
        self.decisions: tuple[Decision, ...] = ()  # the owner's
        self._has_miners = False  # of format 3

    def convicted(self) -> dict[str, str]:
        return {k: one.reason for k, one in self.accounts.items() if one.convicted_at is not None}

    def add(self, line: Line) -> None:
        self.windows += 1
        is_reviewed = line["format"] >= 4  # every signer has checked all reports
        self.signed.update({report["id"] for report in line["reports"]})
        self.step = statistics.median_low(report["step"] for report in line["reports"])
        new = {Decision(**one) for report in line["reports"] for one in report.get("decisions", ())}
        self.decisions = tuple(sorted({*self.decisions, *new}))
        self._honour_decisions()  # this line may convict a pardoned member again
        revoked = {one.member for one in self.decisions if one.kind == decisions.REVOCATION}
        ignored = revoked | self.convicted().keys()
        reports = [report for report in line["reports"] if report["id"] not in ignored]
        observations = collections.defaultdict(list)
        for report in reports:
            for seen in report["members"]:
                if seen["id"] != report["id"]:
                    observations[seen["id"], seen["rank"]].append((report, seen))
        for (member, rank), some in observations.items():
            account = self.accounts.setdefault(member, Account())
            account.ranks.add(rank)
            # A reviewed report omits only a member that left before its author joined.
            voters = len(some) if is_reviewed else sum(report["id"] != member for report in reports)
            self._add_work(account, some, voters)
            self._add_link(account, some)
        vouched = line["reports"] if reports and is_reviewed else reports
        entries = [
            (report, seen)
            for report in vouched
            for seen in report.get("miners", ())
            if seen["id"] != report["id"]
        ]
        for report, seen in entries:
            self._add_miner(report, seen)
        # The audit of one rank also decides the new samples of the invitation's other ranks.
        for _, seen in entries:
            account = self.accounts[seen["id"]]
            if is_reviewed:
                account.always_measured |= seen["samples"] > 0
                _settle(account, seen)
            else:
                _settle_format_3(account, seen)
        self._honour_decisions()  # also for the new accounts

    def _add_miner(self, report: Report, seen: dict) -> None:
        """All validators have computed that entry, and one of them reports it."""
        account, self._has_miners = self.accounts.setdefault(seen["id"], Account()), True
        account.has_home = True
        account.name = seen["name"] or account.name
        account.ranks.add(seen["rank"])
        account.add_samples(seen["samples"], self.windows)
        account.pending += seen["samples"]
        account.trials += len(seen.get("trials", ()))
        account.failed_trials += sum(not trial["passed"] for trial in seen.get("trials", ()))
        account.audits += len(seen["audits"])
        account.failed_audits += sum(not audit["passed"] for audit in seen["audits"])
        if account.convicted_at is None and seen["convicted"] is not None:
            account.convicted_at, account.reason = self.step, seen["convicted"]
        self._add_link(account, [(report, seen)])
        del account.rates.get(report["id"], [])[:-_RATES]

    def _honour_decisions(self) -> None:
        for decision in self.decisions:
            if (account := self.accounts.get(decision.member)) is None:
                continue
            if decision.kind == decisions.REVOCATION:
                account.revoked = decision.time
            else:
                account.pardoned = decision.time
                if not bans.stands(account.reason, decision.time):
                    account.convicted_at, account.reason = None, ""

    def _add_work(
        self, account: Account, observations: list[tuple[Report, dict]], voters: int
    ) -> None:
        account.name = statistics.mode(seen["name"] for _, seen in observations)
        # A validator that omits the member has seen none of its samples.
        omitted = [0] * (voters - len(observations))
        samples, unverified = (
            statistics.median_low([seen.get(field, 0) for _, seen in observations] + omitted)
            for field in ("samples", "unverified")
        )
        account.add_samples(samples, self.windows)
        account.failed += min(unverified, account.verified)
        audits = [audit for _, seen in observations for audit in seen["audits"]]
        account.audits += len(audits)
        account.failed_audits += sum(not audit["passed"] for audit in audits)
        reasons = [seen["convicted"] for _, seen in observations if seen["convicted"] is not None]
        if account.convicted_at is None and 2 * len(reasons) > voters:
            account.convicted_at, account.reason = self.step, statistics.mode(reasons)

    @staticmethod
    def _add_link(account: Account, observations: list[tuple[Report, dict]]) -> None:
        if rtt := _median(seen["rtt_us"] for _, seen in observations):
            account.rtt_sum += rtt
            account.rtt_count += 1
        for report, seen in observations:
            if seen["bytes_per_second"] is not None:
                account.rates.setdefault(report["id"], []).append(seen["bytes_per_second"])

    def scores(self, weights: Weights = DEFAULT_WEIGHTS, pays_pending: bool = False) -> list[Score]:
        """In the order of the ranks."""
        paid = {
            member: dataclasses.replace(account, pending=0) if pays_pending else account
            for member, account in self.accounts.items()
        }
        earners = [one for one in paid.values() if one.earned]

        def usual(values: Iterable[float | None]) -> float:
            earned = (one.earned for one in earners)
            pairs = zip(values, earned, strict=True)
            return _weighted_median(pairs) if self._has_miners else _median(values)

        # The rate of a short upload is only a lower bound, and cannot compete with test data.
        upload_rate = usual(one.bandwidth if one.always_measured else None for one in earners)
        test_rate = usual(None if one.always_measured else one.bandwidth for one in earners)
        usual_rtt = usual(one.rtt for one in earners)

        def points(one: Account) -> float:
            usual_rate = upload_rate if one.always_measured else test_rate
            unmeasured = 0.0 if one.always_measured else 1.0
            rate, rtt = one.bandwidth, one.rtt
            fast = near = 1.0
            if usual_rate:
                fast = unmeasured if rate is None else min(1, rate / usual_rate)
            if usual_rtt:
                near = unmeasured if rtt is None else min(1, max(usual_rtt, _LOCAL_RTT) / rtt)
            return one.earned * (
                weights.compute + weights.bandwidth * fast + weights.latency * near
            )

        total = sum(map(points, earners))
        scores = [
            Score(
                id=member,
                name=one.name,
                ranks=tuple(sorted(one.ranks)),
                score=points(paid[member]) / total if total else 0.0,
                samples=one.samples,
                bandwidth=one.bandwidth,
                rtt=one.rtt,
                audits=one.audits,
                failed_audits=one.failed_audits,
                convicted_at=one.convicted_at,
                reason=one.reason,
                unverified=one.pending + one.failed,
                pardoned=one.pardoned,
                revoked=one.revoked,
                pending=one.pending,
                trials=one.trials,
                failed_trials=one.failed_trials,
            )
            for member, one in self.accounts.items()
        ]
        return sorted(scores, key=lambda score: (score.ranks, score.id))
