"""Which ledger is the job's, and which lines are sent next. The rules are pure."""

from typing import NamedTuple

from papilio._group.table import Table


class Head(NamedTuple):
    running: bool  # the rank has added a line since it started
    windows: int
    digest: str


class Choice(NamedTuple):
    source: int
    head: Head
    behind: list[int]  # the ranks with another ledger
    first: int | None  # the index of the line to send next, or None if the catch-up is over


class CatchUp:
    """Validators get all missing lines. Miners get one batch, so that they cannot hold the job up
    by asking again and again."""

    def __init__(self) -> None:
        self._seen: list[dict[int, Head]] = []

    def on_heads(self, heads: Table[Head]) -> Choice | None:
        """Returns None without a validator."""
        voters = {rank: head for rank, head in heads.everyone.items() if rank not in heads.miners}
        if not voters:
            return None
        # The file of a latecomer never replaces the ledger that the job is already writing.
        source = max(voters, key=lambda rank: (voters[rank].running, voters[rank].windows))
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
