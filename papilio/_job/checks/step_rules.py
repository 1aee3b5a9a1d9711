"""Decides each synchronous step. The rules are pure, so all members reach the same verdict."""

import enum
import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from papilio._backend.group.layout import Layout
from papilio._backend.group.table import Table
from papilio._job.checks.judge import Evidence, Judge, Row, Verdict
from papilio._job.snapshots.rules import Row as SnapshotRow

TOO_LATE = -1  # job.skip() has followed the backward pass
IDLE, UNIFORM, MIXED, EVICTED = range(4)  # a rank's all-reduces since the previous update
_MOST_DISCARDED = 20  # steps in a row; one fault costs one or two


class Contributors(NamedTuple):
    state: int
    ranks: list[float]  # a bit mask


class Report(NamedTuple):
    """What each member gathers before an update. None stands for a feature that is off."""

    check: Row | None = None
    contributors: Contributors | None = None
    batch: tuple | None = None
    shards: list[float] | None = None
    snapshots: SnapshotRow | None = None
    busy: float = 0  # seconds
    draw: float = 0  # decides whether the step is audited
    has_substitute: bool = False  # in its loss
    has_values: bool = False  # changes of job.values
    skipped_steps: int = 0  # since the last update
    has_no_data: bool = False  # the script has skipped its batches
    skipped_batches: int = 0
    terminates: bool = False


class Facts(NamedTuple):
    """What all members know in addition to the reports."""

    members: Collection[int]  # those that stay
    banned: Collection[int]
    returned: Collection[int]
    readers: Mapping[int, int]  # the rank whose batches each rank gets
    averaged: set[int]  # the ranks in any report's contributors
    evidence: Mapping[int, Evidence]
    batches_differ: bool  # among ranks that must share them
    updates: bool  # False at the end of a backward pass, after which the script may skip the step


class Skip(enum.Enum):
    NO_DATA = "the script has skipped all batches"
    LATE_SKIP = "job.skip() has followed the backward pass"
    PARTIAL_SKIP = "only some of the ranks that share a batch have called job.skip()"
    REPLICAS = "the replicas changed during it"
    BATCHES = "ranks that must share a batch have different ones"
    SUBSTITUTE = "a loss depends on a substitute"
    CHECK = "a gradient has failed the check"


class StepVerdict(NamedTuple):
    skips: set[Skip]  # the update is applied if there is no reason
    check: Verdict  # its ranks are repaired at the next boundary
    excluded: set[int]  # from the following averages
    left_out: set[int]  # they are too slow, and leave at the next boundary
    terminates: bool  # a member leaves after SIGTERM
    stop: tuple[str, ...]  # a cause and any remedy, if all members must raise Diverged


def cost_of_skips(batches: Mapping[int, int], readers: Mapping[int, int]) -> Skip | None:
    """Takes each rank's ``Skips.batches``. Says why a skipped batch is in the gradients."""
    if TOO_LATE in batches.values():
        return Skip.LATE_SKIP
    is_partial = any(batches.get(readers.get(r, r), own) != own for r, own in batches.items())
    return Skip.PARTIAL_SKIP if is_partial else None


def undecidable(rivals: list[int]) -> tuple[str, str]:
    return (
        f"the ranks {rivals} have different states, and no majority shows which one is right",
        "Start the job again from a checkpoint. If this recurs, make sure that all ranks change "
        "the model alike, and test the memory of their hosts",
    )


def _row_of_replica(shards: list[Row]) -> Row:
    norms, scales, weights, settings = zip(*shards, strict=True)
    norm = math.hypot(*norms) if min(norms) >= 0 else -1.0
    return Row(norm, scales[0], hash(weights), hash(settings))


def _evidence_of_replica(shards: list[Evidence]) -> Evidence:
    tolerance = math.hypot(*(one.tolerance for one in shards))
    sketch = [value for one in shards for value in one.sketch]
    return Evidence(any(one.spoiled for one in shards), tolerance, sketch)


class StepRules:
    """The judge compares replicas, and knows a sharded one by its first rank."""

    def __init__(self, layout: Layout, judge: Judge, most_bad_steps: int) -> None:
        self.clipped = False  # reducers bound each gradient, and drop those that are not finite
        self.may_drift = False  # the ranks can get different averages, so any replica will do
        self.discarded = 0  # steps in a row whose replicas changed, within this view
        self.due = Verdict()  # the repairs of the next boundary
        self._layout = layout
        self._judge = judge
        self._most_bad_steps = most_bad_steps

    def rows(self, table: Table[Report]) -> dict[int, Row]:
        rows = {rank: one.check for rank, one in table.everyone.items() if one.check}
        if not self._layout.sharded:
            return rows
        return {r: _row_of_replica(one) for r, one in self._layout.by_replica(rows).items()}

    def excluded(self, banned: Collection[int]) -> set[int]:
        return self._layout.expand({*self._judge.excluded, *banned})

    def decide(self, table: Table[Report], facts: Facts) -> StepVerdict:
        everyone, validators = table.everyone, table.validators
        check = self._check(table, facts)
        batches = {rank: one.skipped_batches for rank, one in validators.items()}
        skips = set()
        if all(one.has_no_data for one in everyone.values()):
            skips.add(Skip.NO_DATA)
        elif any(batches.values()) and (cost := cost_of_skips(batches, facts.readers)):
            skips.add(cost)
        if not self._averaged_alike(everyone, facts):
            skips.add(Skip.REPLICAS)
        if facts.batches_differ:
            skips.add(Skip.BATCHES)
        if any(one.has_substitute for one in validators.values()):
            skips.add(Skip.SUBSTITUTE)
        if check.skip:
            skips.add(Skip.CHECK)
        self.discarded = self.discarded + 1 if Skip.REPLICAS in skips else 0
        left_out = everyone.keys() - facts.members
        terminates = any(one.terminates for one in everyone.values())
        stop = self._why_stop(validators, check, facts)
        return StepVerdict(skips, check, self.excluded(facts.banned), left_out, terminates, stop)

    def _check(self, table: Table[Report], facts: Facts) -> Verdict:
        if not (rows := self.rows(table)):
            return Verdict()
        shards = self._layout.by_replica(facts.evidence) if facts.evidence else {}
        evidence = {rank: _evidence_of_replica(one) for rank, one in shards.items()}
        verdict = self._judge.judge(
            rows, evidence, facts.returned, table.miners, self.clipped, self.due.diverged
        )
        self.due.add(verdict)
        return verdict

    def _averaged_alike(self, reports: dict[int, Report], facts: Facts) -> bool:
        """A fault reaches the groups of a replica's positions at different times."""
        rows = (one.contributors for one in reports.values())
        if not (active := [row for row in rows if row and row.state != IDLE]):  # or frozen
            return True
        # A lost replica's last gradients may stem from a reduce-scatter that did not complete.
        allowed = reports.keys() - self._layout.expand(facts.banned) or set(reports)
        is_uniform = active[0].state == UNIFORM and all(row == active[0] for row in active)
        return is_uniform and facts.averaged <= allowed

    def _why_stop(
        self, reports: dict[int, Report], check: Verdict, facts: Facts
    ) -> tuple[str, ...]:
        least = min(one.skipped_steps for one in reports.values())
        if ahead := [rank for rank, one in reports.items() if one.skipped_steps > least]:
            return (
                f"only the ranks {ahead} have skipped a step with `continue`, so they are ahead",
                "Decide alike on all ranks. To leave out one rank's batch, call job.skip() and "
                "train on as usual",
            )
        if self.discarded >= _MOST_DISCARDED:
            return (
                f"the last {_MOST_DISCARDED} steps were discarded: their averages did not all have "
                "the same replicas",
                "Look in the logs for a rank that is evicted again and again, and test its host "
                "and network, or raise `patience`",
            )
        # Before the first update, the lowest rank's weights prevail, as in DDP's constructor.
        if check.rivals and self._judge.count > 1 and not self.may_drift:
            return undecidable(check.rivals)
        if facts.updates and self._judge.bad_steps >= self._most_bad_steps:
            return (f"the gradients of the last {self._most_bad_steps} steps had NaN or Inf",)
        return ()
