"""Whose progress counts in a round. The rules are pure, so all members agree."""

import json
import math
import statistics
from collections.abc import Collection
from typing import NamedTuple

from papilio._diloco.records import Round, Totals
from papilio._diloco.rules.shares import Shares
from papilio._job.checks.judge import Evidence, Judge, Row, Verdict
from papilio._job.data import shard_rules
from papilio._job.data.shard_rules import Place, Places
from papilio._job.transfer.donors import busiest
from papilio._state.records import Position

LATE = "it finished no step in time"
IDLE = "it had no new samples"
AUDITS = "it was auditing a miner"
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
HARMLESS = (IDLE, LATE, AUDITS)  # the member keeps its unsent progress
MOST_RUINED_ROUNDS = 8  # in a row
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
    replays: bool = False
    trained: int = 0  # elements that are not frozen


class Result(NamedTuple):
    last: bool  # no member has unsent progress
    units: dict[int, int]  # that each member is through with
    rejected: bool = False  # this member's progress
    round: Round | None = None
    statistics: bytes = b""  # that this member takes over
    places: dict[int, bytes] | None = None  # in the shards


def without_weights(entries: dict[int, Entry]) -> dict[int, Entry]:
    """With audits, the group's option ``weight`` only says whether a member counts."""
    return {rank: one._replace(weight=one.weight > 0) for rank, one in entries.items()}


def usual_steps(entries: dict[int, Entry], every: int) -> int:
    return min(
        statistics.median_low([one.steps for one in entries.values() if one.steps] or [1]), every
    )


def judge_progress(entries: dict[int, Entry], judge: Judge, length: int) -> Verdict:
    """Scales a member's norm down to that many steps, so that speed is no fault."""
    rows = {r: Row(one.norm / max(1, one.steps / length), 0, 0, 0) for r, one in entries.items()}
    for rank in rows.keys() & judge.excluded.keys():  # job.batches() gives them no data
        rows[rank] = rows[rank]._replace(norm=max(rows[rank].norm, math.ulp(0)))
    spoiled = {rank: Evidence(row.norm == math.inf, 0, []) for rank, row in rows.items()}
    judge.follow_unfreezing(max(one.trained for one in entries.values()))
    return judge.judge(rows, spoiled, ())


def count_ruined_rounds(before: int, entries: dict[int, Entry], has_miners: bool) -> int:
    """The rounds in a row in which the weights of all members that trained had NaN or Inf."""
    norms = [one.norm for one in entries.values() if one.steps]
    if has_miners or any(norm < math.inf for norm in norms):
        return 0
    return before + bool(norms)


def skipped_members(
    entries: dict[int, Entry], banned: Collection[int], excluded: Collection[int]
) -> dict[int, str]:
    """Returns the members that do not count, with the reasons."""
    reasons = {
        IDLE: [r for r, one in entries.items() if not one.samples * one.weight],
        LATE: [r for r, one in entries.items() if one.step < 0],
        AUDITS: [r for r, one in entries.items() if one.replays],
        BANNED: entries.keys() & banned,
        EXCLUDED: entries.keys() & excluded,
        NOT_FINITE: [r for r, one in entries.items() if one.norm == math.inf],
    }
    return {rank: why for why, ranks in reasons.items() for rank in ranks}


def schedule_donors(validators: dict[int, Entry], skipped: Collection[int], step: int) -> list[int]:
    """The fastest members first."""
    ahead = [rank for rank, one in validators.items() if one.step >= step]
    return sorted(ahead, key=lambda rank: (-validators[rank].step, rank in skipped))


def add_work(totals: Totals, steps: dict[int, int]) -> None:
    """Takes the steps that have counted."""
    totals.work = {rank: _FADING * totals.work.get(rank, 0) + n for rank, n in steps.items()}


def statistics_flow(
    ranks: Collection[int], work: dict[int, float], skipped: dict[int, str]
) -> tuple[int, list[int]]:
    """The busiest validator, and the members whose running statistics lag far behind its own."""
    unfit = [rank for rank, why in skipped.items() if why != IDLE]
    donor = busiest(ranks, work, unfit, ())
    lagging = [rank for rank in ranks if 2 * work.get(rank, 0) < work.get(donor, 0)]
    return donor, [] if donor in unfit else lagging


def pack_places(places: Places) -> bytes:
    marks = {shard: one.mark and (one.mark[0], one.mark[1].hex()) for shard, one in places.items()}
    return json.dumps([(shard, *one[:2], marks[shard]) for shard, one in places.items()]).encode()


def _unpack_places(text: bytes) -> Places:
    return {
        shard: Place(done, ended, mark and (mark[0], bytes.fromhex(mark[1])))
        for shard, done, ended, mark in json.loads(text or "[]")
    }


def commit_shards(
    position: Position, shares: Shares, units: dict[int, int], texts: dict[int, bytes]
) -> dict[int, int]:
    """Takes the shards that each member had begun, and returns how many it has finished."""
    finished = {}
    for rank, count in units.items():
        places = _unpack_places(texts.get(rank, b""))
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
    rejected = trained and skipped.get(rank, IDLE) not in HARMLESS
    return Result(all(one.last for one in entries.values()), units, rejected)
