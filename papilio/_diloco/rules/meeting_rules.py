"""What the members decide at a meeting. The rules are pure, so all of them decide alike."""

import enum
from collections.abc import Collection, Mapping
from typing import NamedTuple

from papilio._diloco.rules.shares import ENDLESS, Claim, Shares

_LEAD = 3  # in speed, which is worth reading a part of a shard again


class Waits(enum.IntEnum):
    """Why the training thread does not train."""

    NO = 0
    FOR_DATA = 1
    FOR_END = 2


class Outcome(enum.IntEnum):
    """Why the rounds' thread has returned the group to the training thread."""

    RUNNING = 0
    SAVE = 1
    REGROUP = 2  # a rank returns to the DDP group of its host
    SETTLED = 3  # the outer weights contain all progress
    OUTSIDE = 4  # this rank is no member
    INTERRUPTED = 5  # all validators are exiting, at least one of them after Ctrl-C
    ENDED = 6  # their scripts have ended without job.finish()


class Status(NamedTuple):
    """What a member says at the beginning of a meeting."""

    due: bool  # it has offered progress that starts a round
    waits: int
    stops: bool
    saves: bool
    regroups: bool
    deals: bool
    used: int
    kept: int
    end: int
    quits: int = -1  # the step at which its script has left job.steps()
    replays: bool = False
    miners: bool = False  # it has some, or the job knows of some
    audits: bool = False  # are outstanding
    expires: bool = False  # it has waited long enough for the miners' last updates
    exits: int = 0  # the Outcome with which its script has ended
    finishes: bool = False  # its script has called job.finish()
    closes: bool = False  # its script has called job.stop()
    leaves: bool = False  # after SIGTERM


class Meeting:
    """Call the methods in their order."""

    def __init__(self, statuses: dict[int, Status], shares: Shares) -> None:
        """``statuses`` are those of the validators."""
        self._shares = shares
        self._statuses = statuses
        self.takers: list[int] = []
        self.holds_too_much = False  # a member, which gives back half with each meeting
        self.awaits_miners = self.miners_are_due = False
        self._ends = False
        self.anybody = Status._make(map(any, zip(*statuses.values(), strict=True)))
        self.end = min(status.end for status in statuses.values())
        self.exit = Outcome(min(status.exits for status in statuses.values()))
        self.quitters = {r: one.quits for r, one in statuses.items() if one.quits >= 0}
        self.leaving = [rank for rank, status in statuses.items() if status.leaves]

    def deal(
        self,
        excluded: Collection[int],
        ahead: int,
        miners: Collection[int] = (),
        most: Mapping[int, int] | None = None,
    ) -> None:
        """``most`` limits the unused units of some members, and ``miners`` keep theirs."""
        statuses, shares, most = self._statuses, self._shares, most or {}
        wanting = [
            rank
            for rank, one in statuses.items()
            if one.deals and one.waits != Waits.FOR_END and not one.replays
        ]
        self.takers = [rank for rank in wanting if rank not in excluded] or wanting
        waiting_first = sorted(statuses.items(), key=lambda pair: not pair[1].waits)
        claims = {
            rank: Claim(one.used, one.kept, rank in self.takers, most.get(rank, ENDLESS))
            for rank, one in waiting_first
        }
        shares.end_at(self.end)
        shares.deal(claims, ahead, miners)
        unused = {rank: shares.count(rank) - claims[rank].used for rank in self.takers}
        self.holds_too_much = any(count > claims[rank].most for rank, count in unused.items())

    @property
    def most_used(self) -> int:
        return max(one.used for one in self._statuses.values())

    def relieve(self, work: Mapping[int, float]) -> None:
        """After a deal of shards. A member without data takes over from a much slower one."""
        shares = self._shares
        idle = [r for r in self.takers if self._statuses[r].waits and not self._is_fed(r)]
        idle.sort(key=lambda rank: -work.get(rank, 0))
        pending = sum(shares.count(rank) > 0 for rank in shares.outpaced)
        readers = [r for r in self.takers if shares.count(r) and not self._statuses[r].waits]
        readers.sort(key=lambda rank: work.get(rank, 0))
        for fast, slow in zip(idle[pending:], readers, strict=False):
            if work.get(fast, 0) > _LEAD * work.get(slow, 0) and slow not in shares.outpaced:
                shares.outpaced.append(slow)

    def _is_fed(self, rank: int) -> bool:
        return self._shares.count(rank) > self._statuses[rank].used

    @property
    def starves(self) -> bool:
        return any(self._statuses[r].waits and not self._is_fed(r) for r in self.takers)

    @property
    def all_wait(self) -> bool:
        fed = any(map(self._is_fed, self.takers))
        return not fed and all(one.waits for one in self._statuses.values())

    @property
    def all_have_left(self) -> bool:
        return all(status.waits == Waits.FOR_END for status in self._statuses.values())

    def needs_round(self) -> bool:
        self._ends = self.all_wait and not self.awaits_miners
        return self._ends or self.anybody.due or self.miners_are_due

    def after_round(self, last: bool, save_is_due: bool) -> Outcome:
        """``last`` says that no member has unsent progress."""
        has_work = self.anybody.audits or (self.takers and self._shares.remaining())
        if self._ends and last and not has_work:
            return Outcome.SETTLED
        if self.anybody.saves or save_is_due:
            return Outcome.SAVE
        return Outcome.REGROUP if self.anybody.regroups else Outcome.RUNNING

    @property
    def repeats(self) -> bool:
        """Whether the next meeting should follow at once, because nobody trains."""
        return self._ends
