"""What the members decide at a meeting. The rules are pure, so all of them decide alike."""

import enum
from collections.abc import Collection, Mapping
from typing import NamedTuple

from papilio._diloco.shares import ENDLESS, Claim, Shares
from papilio._group.table import Table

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


class Meeting:
    """Call the methods in their order."""

    def __init__(self, table: Table[Status], shares: Shares) -> None:
        self._shares = shares
        self._statuses = _limit_claims(table, shares)
        self.takers: list[int] = []
        self._ends = False
        self.anybody = Status._make(map(any, zip(*self._statuses.values(), strict=True)))
        self.quitters = {r: one.quits for r, one in table.validators.items() if one.quits >= 0}

    def deal(self, excluded: Collection[int], ahead: int) -> None:
        statuses = self._statuses
        wanting = [
            rank for rank, one in statuses.items() if one.deals and one.waits != Waits.FOR_END
        ]
        self.takers = [rank for rank in wanting if rank not in excluded] or wanting
        waiting_first = sorted(statuses.items(), key=lambda pair: not pair[1].waits)
        claims = {r: Claim(one.used, one.kept, r in self.takers) for r, one in waiting_first}
        self._shares.end_at(min(one.end for one in statuses.values()))
        self._shares.deal(claims, ahead)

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

    def needs_round(self) -> bool:
        fed = any(map(self._is_fed, self.takers))
        self._ends = not fed and all(one.waits for one in self._statuses.values())
        return self._ends or self.anybody.due

    def after_round(self, last: bool, save_is_due: bool) -> Outcome:
        """``last`` says that no member has unsent progress."""
        if self._ends and last and not (self.takers and self._shares.remaining()):
            return Outcome.SETTLED
        if self.anybody.saves or save_is_due:
            return Outcome.SAVE
        return Outcome.REGROUP if self.anybody.regroups else Outcome.RUNNING

    @property
    def repeats(self) -> bool:
        """Whether the next meeting should follow at once, because nobody trains."""
        return self._ends


def _limit_claims(table: Table[Status], shares: Shares) -> dict[int, Status]:
    """A miner can neither end the loop or the epoch, nor use data that it does not hold."""
    statuses, validators = dict(table.everyone), table.validators
    reads = any(one.waits != Waits.FOR_END for one in validators.values())
    for rank in statuses.keys() - validators.keys():
        one, held = statuses[rank], shares.count(rank)
        statuses[rank] = one._replace(
            stops=False,
            saves=False,
            used=bounded(one.used, held),
            kept=bounded(one.kept, held),
            end=ENDLESS if reads else bounded(one.end, ENDLESS),
        )
    return statuses


def bounded(value: int, most: int) -> int:
    """A count that a miner has reported."""
    return max(0, min(value, most))
