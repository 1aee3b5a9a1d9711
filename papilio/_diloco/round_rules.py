"""Whose progress counts in a round. The rules are pure, so all members agree."""

import json
import math
import statistics
from collections.abc import Collection
from typing import NamedTuple

from papilio._diloco.meeting_rules import bounded
from papilio._diloco.records import Round, Totals
from papilio._diloco.shares import Shares
from papilio._group.table import Table
from papilio._replication import shard_rules
from papilio._replication.donors import busiest
from papilio._replication.findings import Finding
from papilio._replication.judge import Evidence, Judge, Row
from papilio._replication.shard_rules import Place, Places
from papilio._state.records import Position

LATE = "it finished no step in time"
IDLE = "it had no new samples"
BANNED = "it is banned"
LOST = "its data did not reach all reducers"
NOT_FINITE = "its weights have NaN or Inf"
EXCLUDED = "the check has excluded it"
REMEDIES = {
    LATE: "Its work counts in a later round. If it is not just evaluating, shorten its steps",
    BANNED: "Its work is discarded; see papilio.blacklist()",
    LOST: "Its work is discarded; see papilio.blacklist() on the other ranks",
    NOT_FINITE: "Its steps and their samples are discarded; check its data and the learning rate",
    EXCLUDED: "Its steps and their samples are discarded; check its data, or raise norm_limit",
}
_MINER_LEAD = 4  # with audits, a miner counts with at most so many times a validator's work
_LARGEST_COUNT = 1 << 40
_FADING = 0.9  # of a member's work, with each round


class Entry(NamedTuple):
    step: int  # negative without an offer
    steps: int
    samples: int
    units: int
    norm: float
    digest: int
    intact: bool  # the outer weights have not changed since the last round
    weight: float  # the group's option
    last: bool
    host: int = 0  # the first of the ranks with which this one shares its gradients
    wish: int = 0  # the steps of a round that this member's links carry


class Result(NamedTuple):
    last: bool  # no member has unsent progress
    units: dict[int, int]  # that each member is through with
    rejected: bool = False  # this member's progress
    round: Round | None = None
    statistics: bytes = b""  # that this member takes over
    places: Table[bytes] | None = None  # in the shards


def limit_claims(table: Table[Entry], totals: Totals, audited: bool) -> dict[int, Entry]:
    entries, validators = table.everyone, table.validators
    steps = samples = _LARGEST_COUNT
    if audited:
        for one in validators.values():
            totals.most_steps = max(totals.most_steps, one.steps)
            totals.most_samples = max(totals.most_samples, one.samples)
        steps, samples = _MINER_LEAD * totals.most_steps, _MINER_LEAD * totals.most_samples
        entries = {rank: one._replace(weight=one.weight > 0) for rank, one in entries.items()}
    return entries | {
        rank: one._replace(
            steps=bounded(one.steps, steps),
            samples=bounded(one.samples, samples if one.steps >= 1 else 0),
            units=bounded(one.units, _LARGEST_COUNT),
            weight=1,
        )
        for rank, one in entries.items()
        if rank not in validators
    }


def judge_progress(table: Table[Entry], judge: Judge, every: int) -> list[Finding]:
    """Scales a member's norm down to the steps of a usual validator, so that speed is no fault."""
    usual = [one.steps for one in table.validators.values() if one.steps]
    length, miners = min(statistics.median_low(usual or [1]), every), table.miners
    steps = {rank: max(one.steps, 1) for rank, one in table.everyone.items()}
    rows = {r: Row(e.norm / max(1, steps[r] / length), 0, 0, 0) for r, e in table.everyone.items()}
    for rank in rows.keys() & judge.excluded.keys():  # job.batches() gives them no data
        rows[rank] = rows[rank]._replace(norm=max(rows[rank].norm, math.ulp(0)))
    spoiled = dict.fromkeys(rows, Evidence(True, 0, []))
    return judge.judge(rows, spoiled, (), miners).findings


def skipped_members(
    entries: dict[int, Entry], banned: Collection[int], excluded: Collection[int]
) -> dict[int, str]:
    """Returns the members that do not count, with the reasons."""
    reasons = {
        IDLE: [r for r, one in entries.items() if not one.samples * one.weight],
        LATE: [r for r, one in entries.items() if one.step < 0],
        BANNED: entries.keys() & banned,
        EXCLUDED: entries.keys() & excluded,
        NOT_FINITE: [r for r, one in entries.items() if one.norm == math.inf],
    }
    return {rank: why for why, ranks in reasons.items() for rank in ranks}


def schedule_donors(validators: dict[int, Entry], skipped: Collection[int], step: int) -> list[int]:
    """The fastest members first."""
    ahead = [rank for rank, one in validators.items() if one.step >= step]
    return sorted(ahead, key=lambda rank: (-validators[rank].step, rank in skipped))


def add_work(totals: Totals, entries: dict[int, Entry], skipped: Collection[int]) -> None:
    steps = {rank: 0 if rank in skipped else one.steps for rank, one in entries.items()}
    totals.work = {rank: _FADING * totals.work.get(rank, 0) + steps[rank] for rank in entries}


def statistics_flow(
    table: Table[Entry], work: dict[int, float], skipped: dict[int, str]
) -> tuple[int, list[int]]:
    """The busiest validator, and the members whose running statistics lag far behind its own."""
    unfit = [rank for rank, why in skipped.items() if why != IDLE]
    donor = busiest(table.validators.keys(), work, unfit, ())
    lagging = [rank for rank in table.everyone if 2 * work.get(rank, 0) < work.get(donor, 0)]
    return donor, [] if donor in unfit else lagging


def pack_places(places: Places) -> bytes:
    marks = {shard: one.mark and (one.mark[0], one.mark[1].hex()) for shard, one in places.items()}
    return json.dumps([(shard, *one[:2], marks[shard]) for shard, one in places.items()]).encode()


def _unpack_places(text: bytes, trusted: bool) -> Places:
    """A miner's state of a dataset is never loaded."""
    try:
        return {
            int(shard): Place(
                bounded(int(done), _LARGEST_COUNT),
                bool(ended),
                (mark[0], bytes.fromhex(mark[1])) if mark and trusted else None,
            )
            for shard, done, ended, mark in json.loads(text)
        }
    except (ValueError, TypeError, OverflowError, RecursionError):
        return {}


def commit_shards(
    position: Position, shares: Shares, units: dict[int, int], texts: Table[bytes]
) -> dict[int, int]:
    """Takes the shards that each member had begun, and returns how many it has finished."""
    finished = {}
    for rank, count in units.items():
        places = _unpack_places(texts.everyone.get(rank, b""), rank not in texts.miners)
        own = [shard for shard in shares.first(rank, count) if shard in places]
        for shard in own:
            shard_rules.commit(position, shard, places[shard])
        shares.remove(rank, ended := [shard for shard in own if places[shard].ended])
        finished[rank] = len(ended)
    return finished


def conclude(entries: dict[int, Entry], skipped: dict[int, str], rank: int) -> Result:
    # Data that has spoiled one member's weights could spoil the next one's, so it is dropped.
    units = {r: one.units for r, one in entries.items() if skipped.get(r) not in (LOST, BANNED)}
    trained = any(one.steps for one in entries.values())
    rejected = trained and skipped.get(rank, IDLE) not in (IDLE, LATE)
    return Result(all(one.last for one in entries.values()), units, rejected)
