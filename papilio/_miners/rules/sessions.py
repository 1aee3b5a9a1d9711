"""One validator's own miners, and how long a round waits for their updates. The rules are pure."""

import dataclasses
import math
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from papilio._diloco.rules import spans
from papilio._miners.rules.messages import STARTS, Claim, Report
from papilio._miners.rules.seats import Attendance, Delivery, Presence
from papilio._miners.rules.standings import Verdict

_FIRST_LOOK = 0.05  # seconds
_GAIN = 1.1  # of the total rate
_CROWD = 1.25  # of the number of uploads


@dataclasses.dataclass(slots=True)
class Session:
    """A connection of a miner."""

    key: int
    serial: int
    name: str
    process: int
    report: Report | None = None  # None while this validator is only its standby
    counts: bool = False  # its updates may enter the average
    active: float = -math.inf  # when it last transferred something
    asked: float | None = None  # for the update that has not arrived yet
    late: bool = False
    round_trip: float = 0.0


class Upload(NamedTuple):
    """An update that has arrived completely."""

    claim: Claim
    serial: int
    name: str
    norm: float
    flaw: str
    rate: float
    round_trip: float
    content: Any

    def delivery(self) -> Delivery:
        claim = self.claim
        parts = [
            part._replace(spans=spans.merged(part.spans)) if _is_plain(part.spans) else part
            for part in claim.parts
        ]
        recipe = claim.recipe
        shape = (recipe.rounds[:2], recipe.has_full_steps, recipe.is_even)
        return Delivery(claim.number, claim.steps, parts, *self[2:7], 0.0, *shape)


def _is_plain(some: spans.Spans) -> bool:
    """Merging must not hide a unit that is claimed twice."""
    return all(a < b for a, b in some) and spans.length(spans.merged(some)) == spans.length(some)


def pause(miners: int, round_seconds: float) -> float:
    """The least seconds between meetings that miners cause. Each has a row for every miner."""
    return max(miners / 1000, min(miners / 200, round_seconds / 10))


class Load:
    """Tells a validator that is full from one whose miners are slow.

    The validator is the limit if a quarter more uploads have hardly raised their total rate.
    """

    def __init__(self) -> None:
        self._rate = 0.0  # the highest total so far, in bytes per second
        self._uploads = 0  # in the round that had it

    def seconds(self, rates: Collection[float], size: int) -> float:
        """Returns how long a round's uploads occupy the validator, or 0 if that is unknown."""
        if sum(rates) > _GAIN * self._rate:
            self._rate = sum(rates)
            self._uploads = len(rates)
        is_limit = self._rate > 0 and len(rates) > _CROWD * self._uploads + 1
        return len(rates) * size / self._rate if is_limit else 0.0


class Sessions:
    def __init__(self) -> None:
        self.all: dict[int, Session] = {}  # by connection
        self.ready: dict[int, Upload] = {}  # by their first key, until they are resolved
        self.trials: dict[int, Upload] = {}  # the same, until the next meeting
        self.calls = False  # the validators should meet
        self.allowance = math.inf  # the seconds that the last round has given an upload
        self._left: set[int] = set()

    def on_report(self, session: Session, report: Report | None) -> None:
        before, session.report = session.report, report
        if report is None or (report.waits and not report.unsent):
            session.asked = None
        if report is not None and before != report:
            before = before or Report()
            wishes = ((report.hungry, before.hungry), (report.due, before.due))
            self.calls |= bool(report.waits) or before[:2] != report[:2]
            self.calls |= any(0 <= new != old for new, old in wishes)

    def on_upload(self, session: Session, upload: Upload, now: float) -> None:
        (self.trials if upload.claim.trial else self.ready)[session.key] = upload
        if session.asked is not None:
            session.late, session.asked = now - session.asked > self.allowance, None
        self.calls |= upload.claim.trial or bool(session.report and session.report.waits)

    def close(self, connection: int, for_good: bool) -> None:
        if (session := self.all.pop(connection, None)) and for_good:
            self._left.add(session.key)
            self.calls = True

    def has_other_program(self, key: int, process: int) -> bool:
        return any(
            session.key == key and session.process // STARTS != process // STARTS
            for session in self.all.values()
        )

    def ready_keys(self) -> set[int]:
        return {part.key for one in self.ready.values() for part in one.claim.parts}

    def attendance(
        self, stage: int, on_trial: Collection[int], verdicts: list[Verdict]
    ) -> Attendance:
        present = [
            Presence(one.key, one.serial, one.process, one.report)
            for one in self.all.values()
            if one.report is not None and one.report.stage == stage
        ]
        left, self._left, self.calls = sorted(self._left), set(), False
        return Attendance(present, left, sorted(self.ready_keys()), [*on_trial], verdicts)

    def discard(self, is_open: Callable[[Claim], bool]) -> None:
        self.ready = {key: one for key, one in self.ready.items() if is_open(one.claim)}


class Collector:
    """Decides when a round has waited long enough. All validators add up their counts.

    The round follows the median miner: once half of the updates have arrived, the others get as
    long again. A miner that has missed this before, or that is silent, is not waited for.
    """

    def __init__(
        self, sessions: Sessions, stage: int, now: float, least: float, quiet: float, most: float
    ) -> None:
        """All miners get ``least`` seconds. ``quiet`` bounds a silence, and ``most`` the whole."""
        self._sessions, self._stage, self._began = sessions, stage, now
        self._least, self._quiet, self._end = least, max(least, quiet), now + most
        self._has_half = False
        sessions.allowance = math.inf
        for session in self._expected():
            session.asked = now if session.asked is None else session.asked

    def _expected(self) -> list[Session]:
        ready = self._sessions.ready_keys()
        return [
            one
            for one in self._sessions.all.values()
            if (report := one.report) and one.key not in ready
            if report.loads
            or (report.stage == self._stage and one.counts and (report.unsent or not report.waits))
        ]

    def count(self, now: float) -> tuple[int, int]:
        """The updates that have arrived here, and those that this validator waits for."""

        def is_awaited(one: Session) -> bool:
            if one.late or (one.report and one.report.loads):
                return not self._has_half and now - one.active < self._quiet
            return now - max(one.active, self._began) < self._quiet

        awaited = list(filter(is_awaited, self._expected())) if now < self._end else []
        # Any stranger can say that it loads, so all who do have a single vote.
        loading = sum(bool(session.report and session.report.loads) for session in awaited)
        return len(self._sessions.ready), len(awaited) - loading + bool(loading)

    def next_look(self, now: float) -> float:
        """When to compare the counts at the latest."""
        if self._has_half:
            return self._end
        return min(self._end, now + max(_FIRST_LOOK, (now - self._began) / 4))

    def on_totals(self, now: float, arrived: int, pending: int) -> bool:
        """Returns whether the collection is over."""
        if arrived >= pending and not self._has_half:
            self._has_half = True
            self._sessions.allowance = max(self._least, 2 * (now - self._began))
            self._end = min(self._end, self._began + self._sessions.allowance)
        if pending:
            return False
        for session in self._expected():
            session.late = True
        return True
