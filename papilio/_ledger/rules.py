"""Which ledger is the job's, which lines are sent next, and who signs. The rules are pure."""

import collections
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from papilio._backend.group.table import Table


class Head(NamedTuple):
    running: bool  # the rank has added a line since it started
    windows: int
    digest: str
    current: bool  # it has been a member ever since it added a line, so it has missed none


class Choice(NamedTuple):
    source: int
    head: Head
    behind: list[int]  # the ranks with another ledger
    first: int | None  # the index of the line to send next, or None if the catch-up is over


def _votes(ranks: Collection[int], ids: Mapping[int, str]) -> tuple[int, bool]:
    """The ranks of an invitation share one vote, and the lowest rank of all breaks a tie."""
    sizes = collections.Counter(ids.values())
    whole_vote = math.lcm(*sizes.values())
    return sum(whole_vote // sizes[ids[rank]] for rank in ranks), min(ids) in ranks


def middle(values: Sequence[int]) -> int:
    """The median of one value per invitation. The first one breaks a tie, as in a vote."""
    return sorted([*values, *values, values[0]])[len(values)]


def next_authors(
    ids: Mapping[int, str], approvals: Mapping[int, Collection[int]], signers: Collection[int]
) -> list[int]:
    """Returns fewer authors for the next attempt, after a line has not got all signatures.

    ``ids`` has all authors, and ``approvals`` the reports that each surviving one accepts.
    """
    if len(approvals) < len(ids):
        return list(approvals)
    accepted = []
    for author in ids:
        supporters = {rank for rank in ids if author in approvals[rank]}
        if _votes(supporters, ids) > _votes(ids.keys() - supporters, ids):
            accepted.append(author)
    remaining = accepted if len(accepted) < len(ids) else list(signers)
    # Without any majority, a line of one validator is better than unpaid work.
    return remaining if remaining or len(ids) == 1 else [min(ids)]


class CatchUp:
    """Validators get all missing lines. Miners get one batch, so that they cannot hold the job up
    by asking again and again."""

    def __init__(self, id_of: Callable[[int], str]) -> None:
        self._id_of = id_of
        self._seen: list[dict[int, Head]] = []

    def on_heads(self, heads: Table[Head]) -> Choice | None:
        """Returns None without a validator."""
        voters = {rank: head for rank, head in heads.everyone.items() if rank not in heads.miners}
        if not voters:
            return None
        # The file of a latecomer never replaces the ledger that the job is already writing.
        running = [rank for rank in voters if voters[rank].running]
        candidates = self._current_majority({rank: voters[rank] for rank in running})
        source = max(candidates or running or voters, key=lambda rank: voters[rank].windows)
        best = voters[source]
        behind = {
            rank: head.windows if head.windows < best.windows else 0
            for rank, head in heads.everyone.items()
            if head.digest != best.digest
        }
        wanted = [windows for rank, windows in behind.items() if rank in voters]
        over = not behind or voters in self._seen or (bool(self._seen) and not wanted)
        self._seen.append(voters)
        return Choice(source, best, list(behind), None if over else min(wanted or behind.values()))

    def _current_majority(self, voters: Mapping[int, Head]) -> list[int]:
        """A validator could otherwise sign further lines alone, and have the others adopt them."""
        holders = collections.defaultdict(list)
        for rank, head in voters.items():
            if head.current:
                holders[head].append(rank)
        if len(holders) < 2:
            return next(iter(holders.values()), [])
        ids = {rank: self._id_of(rank) for ranks in holders.values() for rank in ranks}
        return max(holders.values(), key=lambda ranks: _votes(ranks, ids))
