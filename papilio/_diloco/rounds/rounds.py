"""The thread that acts for a member while it trains.

Any member can call a meeting, by beginning a gather. A meeting deals data, runs a round if one is
due, and ends with a step boundary of the job, at which members leave and join.
"""

import contextlib
import threading
import time

from papilio._diloco.rounds.averaging import Averaging
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.miners import Miners
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._diloco.rules import round_rules
from papilio._diloco.rules.meeting_rules import Meeting, Outcome
from papilio._diloco.rules.round_rules import Result
from papilio._errors import Evicted

AHEAD = 4  # rounds for which a member holds data
_SHARDS_AHEAD = 1  # that a member holds unopened, besides as many as any member has begun
_LOOKS = (0.001, 0.2)  # the least and most seconds between looks for another member's call
_REMINDER = 1.0  # seconds between the calls of a waiting member, which find lost members


class Rounds(threading.Thread):
    """It has the group to itself, until it sets the handoff's outcome."""

    def __init__(
        self,
        training: DiLoCoTraining,
        handoff: Handoff,
        averaging: Averaging,
        miners: Miners,
        place: str,
    ) -> None:
        super().__init__(name="papilio-rounds", daemon=True)
        self._training = training
        self._job = training.job
        self._membership = training.membership
        self._shares = training.replica.shares
        self._handoff = handoff
        self._averaging = averaging
        self._miners = miners
        self._place = place
        self._exits_at: float | None = None

    def run(self) -> None:
        outcome = Outcome.RUNNING
        try:
            while not outcome:
                outcome = self._meet() if self._await_call() else Outcome.OUTSIDE
        except BaseException as error:
            return self._handoff.release(Outcome.OUTSIDE, error)
        self._handoff.release(outcome)

    def _await_call(self) -> bool:
        handoff, began = self._handoff, time.monotonic()
        while True:
            if self._job.prefetch:
                self._job.prefetch.on_boundary()
            self._miners.on_wait()
            with handoff.changed:
                waited = time.monotonic() - began
                reminds = (handoff.waits or handoff.exits) and waited > _REMINDER
                if handoff.closed or handoff.calls or reminds or self._job.group.is_awaited():
                    break
                handoff.changed.wait(min(max(waited / 8, _LOOKS[0]), _LOOKS[1]))
        return not handoff.closed

    def _meet(self) -> Outcome:
        handoff, training = self._handoff, self._training
        status = handoff.begin_meeting(self._membership.rank in training.excluded)
        table = self._membership.gather(self._miners.complete(status))
        handoff.may_leave = status.leaves
        meeting = Meeting(table.validators, self._shares)
        self._membership.expel(table.miners & table.everyone.keys())  # they were admitted too late
        if self._membership.joined:
            self._miners.attend(meeting)
        if not self._membership.joined or self._hangs(meeting):
            return Outcome.OUTSIDE
        if meeting.exit:
            return meeting.exit
        if status.exits:  # the others may be about to exit too
            self._exits_at = self._exits_at or time.monotonic() + _REMINDER
            if time.monotonic() > self._exits_at:
                return Outcome.OUTSIDE
        for rank, step in list(meeting.quitters.items())[:1]:
            training.replica.say_once(
                f"rank {rank} has left {self._place} at step {step} and called job.finish(), "
                "which ends the loop for all members; to leave alone, exit without that call"
            )
        if meeting.anybody.stops:
            handoff.stop()
        if meeting.anybody.finishes:
            handoff.finish()
        if meeting.anybody.closes:
            handoff.close_loop(meeting.anybody.finishes)
        if meeting.anybody.deals:
            present = {*table.validators, *self._miners.limits()[0]}
            training.deadly_data.attend(handoff, present, meeting.leaving)
            if not self._membership.joined:
                return Outcome.OUTSIDE
            self._deal(meeting)
        self._miners.conclude(meeting)
        if meeting.needs_round():
            if (result := self._round()) is None:
                return Outcome.OUTSIDE
            training.loop.saver.review()
            outcome = meeting.after_round(result.last, training.loop.saver.due)
            if outcome == Outcome.SETTLED:
                handoff.want_save(meeting.anybody.saves)
            if outcome and self._miners.present and self._job.accounts:
                with contextlib.suppress(Evicted):  # the ledger must have all work that is saved
                    self._job.accounts.close_window()
            if outcome:
                training.deadly_data.on_pause(handoff)
                return outcome
            handoff.release()
            if meeting.repeats:
                handoff.call()
        stays = self._job.admit(self._place) and self._membership.joined
        return Outcome.RUNNING if stays else Outcome.OUTSIDE

    def _hangs(self, meeting: Meeting) -> bool:
        limit = self._training.busy_limit
        idle = time.monotonic() - max(self._handoff.seen, self._job.hangs.advanced_at)
        # Another validator must be at work, or the job's state could leave with this one.
        is_replaceable = self._job.hangs.is_stalled and meeting.anybody.due
        if hangs := idle > limit and bool(meeting.anybody.waits or is_replaceable):
            self._membership.say(
                f"this rank has made no progress for {limit:g} s, so it leaves the job until it "
                "does (see busy_timeout)"
            )
            self._membership.withdraw()
        return hangs

    def _deal(self, meeting: Meeting) -> None:
        training, handoff = self._training, self._handoff
        ahead = AHEAD * max(training.every, training.replica.totals.longest)
        with handoff.changed:
            miners, most = self._miners.limits()
            if self._job.position.shards:
                ahead = _SHARDS_AHEAD + meeting.most_used
                unfit = {*training.excluded, *self._shares.outpaced}
                training.deadly_data.deal(meeting, unfit, ahead, miners)
                meeting.relieve(training.replica.totals.work)
                yields = not (self._membership.rank in meeting.takers or handoff.replays)
            else:
                training.deadly_data.deal(meeting, training.excluded, ahead, miners, most)
                yields = False
            handoff.data.allow(self._shares.count(self._membership.rank), yields)
            handoff.changed.notify_all()

    def _grace(self) -> float:
        """How long a round waits for the end of this member's step. The others train meanwhile."""
        history = self._averaging.history
        quarter = history[-1].seconds / 4 if history else 0
        return max(self._training.patience, min(quarter, self._job.settings.busy_timeout))

    def _round(self) -> Result | None:
        handoff, rank = self._handoff, self._membership.rank
        self._miners.open_round()

        def is_wait_over() -> bool:
            # A step that is not yet announced cannot begin before this round has ended.
            if handoff.data.is_announcing and handoff.data.announced != handoff.data.attempt:
                return True
            return bool(handoff.offer or handoff.closed or handoff.replays or handoff.exits)

        with handoff.changed:
            handoff.ask(True)
            handoff.changed.notify_all()
            handoff.changed.wait_for(is_wait_over, self._grace())
            offer, last = handoff.begin_round()
        if (result := self._averaging.run(offer, last, self._miners.collect())) is None:
            return None
        with handoff.changed:
            position, shares = self._job.position, self._shares
            if result.places:
                units = round_rules.commit_shards(position, shares, result.units, result.places)
                result = result._replace(units=units)
            else:
                for member, count in result.units.items():
                    shares.commit(member, count)
                if handoff.data.deals and (lowest := shares.lowest()) is not None:
                    position.cursor = lowest * shares.size  # where attach() would resume
            handoff.end_round(result, rank)
        self._miners.end_round()
        return result
