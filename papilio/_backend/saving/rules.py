"""Decides after which steps a framework saves on demand. The rules are pure.

All ranks pass the same rows after each step, so all of them save after the same one.
"""

from collections.abc import Mapping
from typing import NamedTuple

_FIRST_PAUSE = 4  # steps; the launcher needs up to two of them to accept a checkpoint


class Row(NamedTuple):
    is_leaving: bool  # the rank has received SIGTERM
    is_awaited: bool  # its launcher waits for a checkpoint
    is_sharded: bool  # no other rank has its part of the state


class Schedule:
    def __init__(self, size: int) -> None:
        self._size = size
        self._present = set(range(size))  # at the last save, without those that left after it
        self._pause = _FIRST_PAUSE
        self._steps_to_repeat = 0

    def reason_to_save(self, rows: Mapping[int, Row]) -> str | None:
        """Call it after each step, with the rows of the ranks that are present."""
        self._steps_to_repeat -= 1
        is_whole = len(rows) == self._size or not any(row.is_sharded for row in rows.values())
        if 0 not in rows or not is_whole:  # the frameworks write on rank 0
            return None
        if leaving := [rank for rank, row in rows.items() if row.is_leaving]:
            reason = f"rank {leaving[0]} has received SIGTERM"
        elif lost := self._present - rows.keys():
            reason = f"rank {min(lost)} is lost"
        elif rows[0].is_awaited and self._steps_to_repeat <= 0:
            # It may have missed the last one. If it misses all, they must not stall the training.
            reason = "the launcher waits for one"
            self._pause *= 2
        else:
            return None
        self._present = rows.keys() - leaving
        self._steps_to_repeat = self._pause
        return reason
