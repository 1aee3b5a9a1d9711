"""Ranks that can train only together, and therefore join and leave the job together."""

from typing import Any, Protocol


class Unit(Protocol):
    ranks: list[int]

    def gather(self, what: str, value: Any, limit: float | None = None) -> list:
        """A collective of these ranks that also works outside the job."""


class SingleRank:
    def __init__(self) -> None:
        self.ranks: list[int] = []  # it depends on none

    def gather(self, what: str, value: Any, limit: float | None = None) -> list:
        return [value]
