"""The miners of a job, their data and their standing. The rules are pure, and all validators
apply them to the same rows, so a miner can change its home at any time and loses nothing."""

import json
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from papilio._diloco.rules import spans
from papilio._diloco.rules.meeting_rules import Waits
from papilio._diloco.rules.round_rules import IDLE
from papilio._diloco.rules.shares import Shares
from papilio._miners.rules import seats
from papilio._miners.rules.messages import FIRST_KEY, MOST_RANKS, Lease, Phase, Report
from papilio._miners.rules.seats import Attendance, Presence, Seat
from papilio._miners.rules.standings import Outcome, Payment, Standing, Verdict
from papilio._state.records import Position

_CALLS = (2, 8)  # for rounds without an update that counts: before and after an upload has arrived
_MOST_SLOTS = 256
_ABSENCE = 2  # rounds for which a seat is kept without a connection
_LAG = 32  # rounds by which a miner may be behind until two of its updates have counted
_SPARED = 4  # a miner keeps its data at the end if it has this fraction of the best pace, at least


class Stage(NamedTuple):
    number: int = 0
    phase: int = Phase.SETTLED
    ends: int = 0
    replays: bool = False  # the loop deals the data, and the job has audits


class Registry:
    def __init__(self, shares: Shares, position: Position) -> None:
        self.shares, self.position = shares, position
        self.stage = Stage()
        self.seats: dict[int, Seat] = {}  # by key
        self.standings: dict[int, Standing] = {}  # by serial number
        self.validators: list[int] = []  # the invitations of all that this run has had
        self.openings = self.clock = 0
        self.most_steps = 0  # of an update; this and the next one only grow, as miners rely on them
        self.ranks = 1  # of the largest validator
        self.best = 0.0  # the most samples that a member has had in a recent round
        self.expired = False  # a miner has lost its data in this stage for being slow
        self.waits = False  # the validators, for miners
        # As of the latest meeting.
        self.reports: dict[int, Report] = {}
        self.ready: set[int] = set()
        self.on_trial: set[int] = set()

    def state_dict(self) -> str:
        tables = [
            [(key, *(getattr(one, name) for name in one.__slots__)) for key, one in table.items()]
            for table in (self.seats, self.standings)
        ]
        numbers = [self.openings, self.clock, self.best, self.expired, self.waits]
        limits = [self.most_steps, self.ranks]
        return json.dumps([self.stage, self.validators, *tables, limits, *numbers])

    def load_state_dict(self, state: Any) -> None:
        stage, self.validators, seated, standings, limits, *numbers = json.loads(state)
        self.most_steps, self.ranks = limits
        self.stage, self.reports = Stage(*stage), {}
        self.seats = {key: Seat(*fields) for key, *fields in seated}
        self.standings = {serial: Standing(*fields) for serial, *fields in standings}
        self.openings, self.clock, self.best, self.expired, self.waits = numbers

    def advance(self, phase: Phase, **changes: Any) -> None:
        for key in list(self.seats):
            self._remove(key)
        self.stage = self.stage._replace(number=self.stage.number + 1, phase=phase, **changes)
        self.reports, self.expired, self.waits = {}, False, False

    def expect(self, keys: Iterable[int], round: int) -> None:
        """The stage does not end without these miners, unless they stay away."""
        for key in keys:
            self._seat(key, -1, 0, round)

    def tick(self) -> int:
        self.clock += 1
        return self.clock

    def _seat(self, key: int, serial: int, process: int, round: int) -> Seat:
        self.shares.release(key)  # a checkpoint may have left some
        now = self.tick()
        seat = self.seats[key] = Seat(serial, process, round, lease=now, version=now, dealt=now)
        seat.benched = self.expired
        seat.earliest = round - _LAG
        return seat

    def _remove(self, key: int) -> None:
        self.shares.release(key)
        self.seats.pop(key)
        self.reports.pop(key, None)

    def void(self, key: int, why: str) -> None:
        """Takes the miner's data back, and makes it discard its unsent work."""
        seat = self.seats[key]
        self.shares.release(key)
        seat.lease = seat.version = seat.dealt = self.tick()
        seat.trial, seat.dry, seat.why, seat.granted_in, seat.grant = False, False, why, -1, 0

    def counts(self, seat: Seat) -> bool:
        """Whether an update of it may enter the average."""
        standing = self.standings.get(seat.serial)
        return not self.stage.replays or (standing is not None and standing.admitted)

    def may_try(self, serial: int, round: int) -> bool:
        """Whether that invitation needs a trial, and its pause is over."""
        standing = self.standings.get(serial) or Standing()
        return self.stage.replays and not standing.admitted and round >= standing.next_trial

    def lease_of(self, key: int, process: int) -> Lease | None:
        if (seat := self.seats.get(key)) is None or seat.process != process:
            return None
        held, begun = self.shares.held.get(key, []), self.position.begun
        shards = spans.units(held) if self.position.shards else ()
        standing = self.standings.get(seat.serial) or Standing()
        return Lease(
            number=seat.lease,
            version=seat.version,
            dealt=seat.dealt,
            spans=held,
            starts=[(shard, begun.get(shard, 0)) for shard in shards],
            trial=seat.trial,
            dry=seat.dry,
            resolved=seat.resolved,
            round=seat.round,
            samples=seat.samples,
            why=seat.why,
            admitted=self.counts(seat),
            audits=standing.audits,
            setbacks=standing.setbacks[:],
            next_trial=standing.next_trial,
            balance=(standing.verified, standing.failed, standing.pending),
            on_trial=key in self.on_trial,
        )

    # A meeting.

    def attend(self, rows: Mapping[int, Attendance], round: int) -> None:
        """Apply the verdicts afterwards."""
        present: dict[int, Presence] = {}
        for one in (one for row in rows.values() for one in row.present):
            seat = self.seats.get(one.key)
            if one.key not in present or (seat and seat.process == one.process):
                present[one.key] = one
        self.reports = {key: one.report for key, one in present.items()}
        self.ready = {key for row in rows.values() for key in row.ready}
        self.on_trial = {key for row in rows.values() for key in row.on_trial}
        self.validators = sorted({*self.validators, *(row.validator for row in rows.values())})
        self.ranks = max([self.ranks, *(row.ranks for row in rows.values())])
        left = {key for row in rows.values() for key in row.left}
        for key in sorted(self.seats.keys() - present.keys()):
            if key in left or round - self.seats[key].seen > _ABSENCE:
                self._remove(key)
        for key, one in present.items():
            seat = self.seats.get(key)
            if seat is None or (seat.serial >= 0 and seat.process != one.process):
                seat = self._seat(key, one.serial, one.process, round)
            seat.serial, seat.process, seat.seen = one.serial, one.process, round
            if seat.trial and key in self.on_trial:
                self.void(key, "")
            elif one.report.waits and not one.report.unsent and self._is_spent(seat, one.report):
                self._take_rest(key, seat)

    def _is_spent(self, seat: Seat, report: Report) -> bool:
        return report.waits == Waits.FOR_END or report.hungry == seat.dealt

    def _take_rest(self, key: int, seat: Seat) -> None:
        """The miner has no use for these units, which may lie beyond the end of the data."""
        if self.shares.held.get(key):
            self.shares.release(key)
            seat.version = self.tick()
            if seat.trial:
                self.void(key, "")

    def _renew_leases(self, serial: int) -> list[int]:
        """Makes the invitation's ranks see its standing, and returns their keys."""
        first = FIRST_KEY * serial
        possible = [*range(_MOST_SLOTS), *range(first, first + MOST_RANKS)]
        keys = [key for key in possible if key in self.seats and self.seats[key].serial == serial]
        for key in keys:
            self.seats[key].version = self.tick()
        return keys

    def judge(
        self, verdict: Verdict, home: int, validator: int, round: int
    ) -> tuple[Payment, bool]:
        """Also returns whether the verdict convicts the miner."""
        standing = self.standings.setdefault(verdict.serial, Standing(verdict.name, verdict.key))
        payment = standing.judge(verdict, home, validator, round)
        keys = self._renew_leases(verdict.serial)
        if verdict.outcome != Outcome.PASSED:
            for key in keys:
                self.void(key, seats.FAILED)
            self.deal_again(verdict)
        if not standing.is_guilty(len(self.validators)):
            return payment, False
        del self.standings[verdict.serial]  # after a pardon, it begins anew
        for key in keys:
            self._remove(key)
        return Payment(0, payment.failed + standing.pending), True

    def deal_again(self, verdict: Verdict) -> None:
        """A shard can only go back if nobody else has continued it."""
        self.shares.deal_again(spans.without(verdict.spans, self.shares.remaining()))
        position, held = self.position, self.shares.held.values()
        for shard, start, stop, ended in verdict.shards:
            is_free = not any(low <= shard < high for some in held for low, high in some)
            if is_free and (ended or position.begun.get(shard) == stop):
                position.begun[shard] = start
                position.marks.pop(shard, None)
                self.shares.deal_again([(shard, shard + 1)])

    # When a round is needed.

    def busy(self) -> list[int]:
        """The miners from which an update can be expected that has not arrived yet."""
        return [key for key, seat in self.seats.items() if self._is_busy(key, seat)]

    def _is_busy(self, key: int, seat: Seat) -> bool:
        if seat.benched or (seat.serial >= 0 and not self.counts(seat)):
            return False
        if (report := self.reports.get(key)) is None or not report.waits:
            return True
        return (report.unsent and key not in self.ready) or not self._is_spent(seat, report)

    def grant_round(self, blocked: Iterable[int]) -> bool:
        """Whether a miner gets a round, because it has made enough steps or is ``blocked``."""
        due = (key for key, report in self.reports.items() if report.due == self.openings)
        for key in (*blocked, *due):
            seat = self.seats[key]
            standing = self.standings.get(seat.serial) or Standing()
            if (
                self.counts(seat)
                and not seat.benched
                and standing.calls < _CALLS[key in self.ready]
            ):
                standing.calls += self.stage.replays
                return True
        return False

    def set_waits(self, waits: bool) -> None:
        if waits and not self.waits:
            for seat in self.seats.values():
                seat.delivered = 0
        self.waits = waits

    def expire(self) -> None:
        """The validators have waited for about two rounds."""
        for key in self.busy():
            seat = self.seats[key]
            productive = self.shares.held.get(key) and _SPARED * seat.delivered >= self.best > 0
            if key not in self.reports:
                self._remove(key)
            elif not productive:
                self.void(key, seats.OUTPACED)
                seat.benched = self.expired = True
        self.waits = False

    def reasons(self, counted: Collection[int]) -> dict[int, str]:
        """Why the other miners did not count in a round."""

        def reason(key: int, seat: Seat) -> str:
            if key not in self.reports:
                return seats.ABSENT
            if not self.counts(seat):
                return seats.NEWCOMER
            return seats.LATE if self._is_busy(key, seat) else IDLE

        return {key: reason(key, seat) for key, seat in self.seats.items() if key not in counted}
