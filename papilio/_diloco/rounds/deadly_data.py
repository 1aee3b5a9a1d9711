"""Applies the rules of suspects.py, at the meetings and before a member's steps."""

import json
import time
from collections.abc import Collection
from typing import Any

from papilio._backend.group.untrusted import number, parse
from papilio._diloco.records import Totals
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rules.meeting_rules import Meeting
from papilio._diloco.rules.shares import Shares
from papilio._diloco.rules.spans import Spans
from papilio._diloco.rules.suspects import Attempt, Suspects
from papilio._job.job import Job

_WITHHELD_ROUNDS = 32  # a stream can only resume before its first unit that has not counted
_RESTART = 30.0  # seconds until a restarted rank shows a sign of life
_POLL = 0.2  # seconds


def _unpack(text: bytes) -> Attempt | None:
    if (fields := parse(text)) is None:
        return None
    name, units, start, stop = fields
    return Attempt(str(name), [number(unit) for unit in units], number(start), number(stop))


class DeadlyData:
    """Miners take no part, because they could then make the job skip any data."""

    def __init__(self, job: Job, shares: Shares, totals: Totals) -> None:
        self._job = job
        self._membership = job.membership
        self._shares = shares
        self._totals = totals
        self._suspects = job.replica.runtime["suspects"] = Suspects()
        self._lost_at = time.monotonic()
        self._awaits_return = False  # of a second member
        self._is_idle = False  # until then

    # The training thread calls these.

    def open(self) -> None:
        self._suspects.follow(self._shares)

    def is_suspect(self, unit: int) -> bool:
        return not self._job.is_miner and self._suspects.needs_announcement(unit)

    def may_prefetch(self, unit: int, own: Spans) -> bool:
        return self._job.is_miner or self._suspects.may_prefetch(unit, own)

    def gaps_in(self, shard: int) -> Spans:
        return [] if self._job.is_miner else self._suspects.gaps.get(shard, [])

    def announce(self, handoff: Handoff, attempt: Attempt | None) -> None:
        """Waits until the others know it, unless the rounds need this thread."""
        data = handoff.data
        if attempt == data.attempt == data.announced:
            return
        with handoff.changed:
            data.set_attempt(attempt)
            handoff.call()
            data.is_announcing = True
            handoff.changed.notify_all()
            try:
                handoff.changed.wait_for(
                    lambda: data.announced == attempt or handoff.outcome,
                    self._job.settings.busy_timeout / 2,  # the ranks of its host wait for this one
                )
            finally:
                data.is_announcing = False

    # The rounds' thread calls these.

    def attend(self, handoff: Handoff, present: Collection[int], leaving: list[int]) -> None:
        """A collective before each deal. ``present`` are the validators and the miners."""
        suspects = self._suspects
        with handoff.changed:
            holders = {rank for rank, spans in self._shares.held.items() if spans}
            for rank in sorted((holders | suspects.attempts.keys()).difference(present)):
                if rank in suspects.leaving:
                    suspects.on_left(rank, self._shares)
                else:
                    self._on_lost(rank)
            suspects.leaving = leaving
            own = None if handoff.waits else handoff.data.attempt
        self._awaits_return = False
        if suspects.is_searching(self._shares):
            texts = self._job.group.gather_bytes(json.dumps(own).encode(), limit=0).validators
            suspects.on_attempts({rank: _unpack(text) for rank, text in texts.items()})
            if self._withholds:
                answers = self._job.group.gather(self._expects_return()).validators
                self._awaits_return = any(answers.values())
        handoff.data.on_announced(own)
        if self._is_idle and self._awaits_return:
            time.sleep(_POLL)

    def _on_lost(self, rank: int) -> None:
        self._lost_at = time.monotonic()
        self._suspects.withheld_until = self._totals.rounds + _WITHHELD_ROUNDS
        if name := self._suspects.on_lost(rank, self._shares):
            self._membership.say(
                f"{name} are skipped, because rank {rank} was lost while it worked on them, and "
                "two members before it while they held them; check these records"
            )

    @property
    def _withholds(self) -> bool:
        is_alone = set(self._membership.members) <= {self._membership.rank, *self._job.unit.ranks}
        return is_alone and self._totals.rounds < self._suspects.withheld_until

    def _expects_return(self) -> bool:
        waited = time.monotonic() - self._lost_at
        if waited > self._job.settings.busy_timeout:
            return False
        return waited < _RESTART or bool(self._membership.latecomers())

    def deal(self, meeting: Meeting, *terms: Any) -> None:
        """Calls ``meeting.deal()``. The job would end with its last member, so that one takes all
        other data before that of lost members."""
        self._is_idle = False
        if self._withholds:
            self._shares.end_at(meeting.end)
            withheld = self._suspects.withhold(self._shares)
            meeting.deal(*terms)
            self._shares.deal_again(withheld)
            if not (meeting.takers and meeting.all_wait and self._shares.free):
                return
            if self._awaits_return:
                self._is_idle = True
                return self._job.replica.say_once(
                    "two members were lost while they held the rest of this epoch's data, so the "
                    "last member waits briefly for a restart before it takes that data"
                )
            self._suspects.withheld_until = 0
        meeting.deal(*terms)

    def on_pause(self, handoff: Handoff) -> None:
        """Until the next meeting, members may make a step that they cannot announce."""
        self._suspects.attempts.clear()
        handoff.data.on_announced(None)
