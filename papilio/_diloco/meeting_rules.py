"""What the members decide at a meeting. The rules are pure, so all of them decide alike."""

import enum
from collections.abc import Collection
from typing import NamedTuple

from papilio._diloco.shares import ENDLESS, Claim, Shares
from papilio._group.table import Table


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


class Meeting:
    """Call the methods in their order."""

    def __init__(self, table: Table[Status], shares: Shares) -> None:
        self._shares = shares
        self._statuses = _limit_claims(table, shares)
        self._takers: list[int] = []
        self._ends = False
        self.anybody = Status._make(map(any, zip(*self._statuses.values(), strict=True)))

    def deal(self, excluded: Collection[int], ahead: int) -> None:
        statuses = self._statuses
        wanting = [
            rank for rank, one in statuses.items() if one.deals and one.waits != Waits.FOR_END
        ]
        self._takers = [rank for rank in wanting if rank not in excluded] or wanting
        claims = {r: Claim(one.used, one.kept, r in self._takers) for r, one in statuses.items()}
        self._shares.end_at(min(one.end for one in statuses.values()))
        self._shares.deal(claims, ahead)

    def needs_round(self) -> bool:
        fed = any(self._shares.count(rank) > self._statuses[rank].used for rank in self._takers)
        self._ends = not fed and all(one.waits for one in self._statuses.values())
        return self._ends or self.anybody.due

    def after_round(self, last: bool, save_is_due: bool) -> Outcome:
        """``last`` says that no member has unsent progress."""
        if self._ends and last and not (self._takers and self._shares.remaining()):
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
