"""Derives the next snapshot from a round and the ledger's scores."""

import collections
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from papilio._diloco.records import Round
from papilio._diloco.rules.round_rules import AUDITS, IDLE
from papilio._ledger.tally import Score
from papilio._membership.invitations.invitation import FOUNDER
from papilio._miners.rules import seats
from papilio._miners.status.snapshot import (
    ABSENT,
    CONVICTED,
    COUNTED,
    REVOKED,
    SKIPPED,
    Event,
    Member,
    Point,
    Snapshot,
)

MOST_POINTS = 512
_MOST_EVENTS = 20  # of each kind, so that joins do not push out convictions and restarts


class Holder(NamedTuple):
    """Whose invitation a rank has."""

    invitation: int
    role: str
    name: str = ""


def _states(one: Round, holders: Mapping[int, Holder]) -> dict[int, tuple[str, str]]:
    """An invitation counts if any of its ranks does."""
    states = {}
    for rank in sorted(
        holders, key=lambda r: (r in one.samples, one.skipped.get(r) != seats.ABSENT)
    ):
        why = "" if rank in one.samples else one.skipped.get(rank, IDLE)
        state = {"": COUNTED, seats.ABSENT: ABSENT}.get(why, SKIPPED)
        # The page mentions no audit before its verdict.
        states[holders[rank].invitation] = (state, IDLE if why == AUDITS else why)
    return states


def _with_score(member: Member, score: Score) -> Member:
    if (score.revoked or "") > (score.pardoned or ""):
        member = member._replace(state=REVOKED, reason="the owner has revoked its invitation")
    elif score.convicted_at is not None:
        member = member._replace(state=CONVICTED, reason=f"it {score.reason}")
    return member._replace(
        name=score.name or member.name,
        score=score.score,
        samples=score.samples,
        paid_samples=score.verified if score.score else 0,
        pending_samples=score.pending,
        failed_samples=score.failed,
        trials=score.trials,
        failed_trials=score.failed_trials,
        audits=score.audits,
        failed_audits=score.failed_audits,
        bytes_per_second=score.bandwidth,
        rtt_seconds=score.rtt,
    )


def members_of(
    before: Snapshot, one: Round, holders: Mapping[int, Holder], scores: Sequence[Score]
) -> tuple[Member, ...]:
    """The highest score comes first."""
    known = {member.invitation: member for member in before.members}
    scored = {int(s.id.split()[1]): s for s in scores if s.id.startswith("invitation ")}
    present = {holder.invitation: holder for holder in holders.values()}
    states, members = _states(one, holders), []
    for serial in scored.keys() | present.keys():
        old = known.get(serial) or Member(serial, "", "member", ABSENT, "", None)
        _, role, name = present.get(serial) or Holder(serial, old.role)
        name = name or old.name or ("founder" if serial == FOUNDER else f"invitation {serial}")
        state, why = states.get(serial, (ABSENT, seats.ABSENT))
        last = one.number if state == COUNTED else old.last_counted
        member = Member(serial, name, role, state, why, last, old.void_audits)
        members.append(_with_score(member, scored[serial]) if serial in scored else member)
    return tuple(sorted(members, key=lambda m: (-m.score, not m.is_present, m.invitation)))


def changes(before: Snapshot, after: Snapshot) -> Iterator[Event]:
    """A member has joined once its work has counted."""
    known = {member.invitation: member for member in before.members}
    for new in after.members:
        old, kind = known.get(new.invitation) or new._replace(state=ABSENT, last_counted=None), ""
        if new.state in (CONVICTED, REVOKED):
            kind = new.state if new.state != old.state else ""
        elif not old.last_counted:
            kind = "joined" if new.last_counted else ""
        elif new.is_present != old.is_present:
            kind = "returned" if new.is_present else "left"
        if kind:
            yield Event(after.time, after.round, kind, new.name)


def recent(events: Sequence[Event]) -> tuple[Event, ...]:
    left, kept = collections.Counter(one.kind for one in events), []
    for one in events:
        left[one.kind] -= 1
        if left[one.kind] < _MOST_EVENTS:
            kept.append(one)
    return tuple(kept)


def extended(history: Sequence[Point], point: Point) -> tuple[Point, ...]:
    """A full history loses a point where it is densest, and preferably one without a loss."""
    points = [*history, point]
    if len(points) > MOST_POINTS:

        def worth(at: int) -> float:
            return (points[at + 1].time - points[at - 1].time) * (
                1 + 3 * (points[at].loss is not None)
            )

        del points[min(range(1, MOST_POINTS), key=worth)]
    return tuple(points)
