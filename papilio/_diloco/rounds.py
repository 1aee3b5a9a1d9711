"""The thread that acts for a member while it trains.

Any member can call a meeting, by beginning a gather. A meeting deals data, runs a round if one is
due, and ends with a step boundary of the job, at which members leave and join.
"""

import threading
import time
from typing import NamedTuple

from papilio._diloco.averaging import Averaging, Result, bounded
from papilio._diloco.handoff import Handoff, Offer, Outcome, Waits
from papilio._diloco.job import OuterJob
from papilio._diloco.shares import ENDLESS, Claim
from papilio._group import roles
from papilio._job.saver import Saver

AHEAD = 4  # rounds for which a member holds data
_LOOKS = (0.001, 0.2)  # the least and most seconds between looks for another member's call
_REMINDER = 1.0  # seconds between the calls of a waiting member, which find lost members


class _Status(NamedTuple):
    due: int
    waits: int
    stops: int
    saves: int
    regroups: int
    deals: int
    used: int
    kept: int
    end: int


class Rounds(threading.Thread):
    """It has the group to itself, until it sets the handoff's outcome."""

    def __init__(self, job: OuterJob, handoff: Handoff, averaging: Averaging, place: str) -> None:
        super().__init__(name="papilio-rounds", daemon=True)
        self._job = job
        self._membership = job.membership
        self._shares = job.replica.shares
        self._handoff = handoff
        self._averaging = averaging
        self._place = place

    def run(self) -> None:
        handoff, outcome = self._handoff, Outcome.RUNNING
        try:
            while not outcome:
                outcome = self._meet() if self._await_call() else Outcome.OUTSIDE
        except BaseException as error:
            handoff.error, outcome = error, Outcome.OUTSIDE
        self._release(outcome)

    def _release(self, outcome: Outcome = Outcome.RUNNING) -> None:
        with self._handoff.changed:
            self._handoff.outcome, self._handoff.in_flight = outcome, False
            self._handoff.changed.notify_all()

    def _await_call(self) -> bool:
        handoff, began = self._handoff, time.monotonic()
        with handoff.changed:
            while not (handoff.closed or handoff.calls or self._job.backend._is_awaited()):
                waited = time.monotonic() - began
                if handoff.waits and waited > _REMINDER:
                    break
                handoff.changed.wait(min(max(waited / 8, _LOOKS[0]), _LOOKS[1]))
        return not handoff.closed

    def _status(self) -> _Status:
        with (handoff := self._handoff).changed:
            handoff.calls = False
            kept = handoff.used
            if handoff.waits != Waits.FOR_END and self._membership.rank not in self._job.excluded:
                kept += (handoff.usable - handoff.used + 1) // 2
            handoff.usable = kept
            due = bool(handoff.offer and handoff.offer.due)
            flags = (handoff.stops, handoff.saves, handoff.regroups, handoff.deals)
            return _Status(due, handoff.waits, *flags, handoff.used, kept, handoff.end)

    def _gather(self) -> dict[int, _Status]:
        """A miner can neither end the loop or the epoch, nor use data that it does not hold."""
        rows = self._membership.gather(self._status())
        table = {r: _Status(*(bounded(one, ENDLESS) for one in row)) for r, row in rows.items()}
        trusted = roles.trusted(self._job.backend, table)
        reads = any(one.waits != Waits.FOR_END for one in trusted.values())
        for rank in table.keys() - trusted.keys():
            one, held = table[rank], self._shares.count(rank)
            used, kept, end = (
                min(one.used, held),
                min(one.kept, held),
                ENDLESS if reads else one.end,
            )
            table[rank] = one._replace(stops=0, saves=0, used=used, kept=kept, end=end)
        return table

    def _meet(self) -> Outcome:
        table = self._gather()
        anybody = _Status(*map(any, zip(*table.values(), strict=True)))
        if not self._membership.joined or (anybody.waits and self._hangs()):
            return Outcome.OUTSIDE
        if anybody.stops:
            self._handoff.stops = True
        takers = self._deal(table) if anybody.deals else []
        fed = any(self._shares.count(rank) > table[rank].used for rank in takers)
        ends = not fed and all(one.waits for one in table.values())
        if ends or anybody.due:
            if (result := self._round()) is None:
                return Outcome.OUTSIDE
            if ends and result.last and not (takers and self._shares.remaining()):
                self._handoff.saves = bool(anybody.saves)
                return Outcome.SETTLED
            if anybody.saves or Saver(self._job).due:
                return Outcome.SAVE
            if anybody.regroups:
                return Outcome.REGROUP
            self._release()
            if ends:
                self._handoff.call()
        stays = self._job.admit(self._place) and self._membership.joined
        return Outcome.RUNNING if stays else Outcome.OUTSIDE

    def _hangs(self) -> bool:
        limit = self._job.busy_limit
        if hangs := time.monotonic() - self._handoff.seen > limit:
            self._membership.say(
                f"this rank has finished no step for {limit:g} s while others wait, so it leaves "
                "the job until it does (see busy_timeout)"
            )
            self._membership.withdraw()
        return hangs

    def _deal(self, table: dict[int, _Status]) -> list[int]:
        """Returns the ranks that want data."""
        job, handoff = self._job, self._handoff
        wanting = [rank for rank, one in table.items() if one.deals and one.waits != Waits.FOR_END]
        takers = [rank for rank in wanting if rank not in job.excluded] or wanting
        claims = {rank: Claim(one.used, one.kept, rank in takers) for rank, one in table.items()}
        with handoff.changed:
            self._shares.end_at(min(one.end for one in table.values()))
            self._shares.deal(claims, AHEAD * max(job.rule.every, job.replica.totals.longest))
            handoff.usable = self._shares.count(self._membership.rank)
            handoff.changed.notify_all()
        return takers

    def _grace(self) -> float:
        """How long a round waits for the end of this member's step. The others train meanwhile."""
        history = self._averaging.history
        quarter = history[-1].seconds / 4 if history else 0
        return max(self._job.patience, min(quarter, self._job.settings.busy_timeout))

    def _round(self) -> Result | None:
        handoff, rank = self._handoff, self._membership.rank
        with handoff.changed:
            handoff.asked = True
            handoff.changed.notify_all()
            handoff.changed.wait_for(lambda: handoff.offer or handoff.closed, self._grace())
            offer, handoff.offer, handoff.in_flight = handoff.offer, None, True
            handoff.asked = offer is None  # a late member offers in advance of the next round
            last = bool(offer and handoff.waits and not handoff.steps)
        if (result := self._averaging.run(offer or Offer(), last)) is None:
            return None
        with handoff.changed:
            for member, units in result.units.items():
                self._shares.commit(member, units)
            handoff.used -= result.units.get(rank, 0)
            handoff.usable -= result.units.get(rank, 0)
            handoff.rounds += [result.round] if result.round else []
            handoff.rejected |= result.rejected
            if handoff.deals and (left := self._shares.remaining()):  # where attach() would resume
                self._job.position.cursor = left[0][0] * self._shares.size
        return result
