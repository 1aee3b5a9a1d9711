"""Whether a starting rank joins a run of its job, founds one, or waits. The rules are pure."""

import enum
from typing import NamedTuple


class Observation(NamedTuple):
    revoked: bool
    settled: bool  # every address has failed or answered, and every validator has sent a greeting
    validators: bool  # of a running job are connected
    refused: bool  # for good, by a member
    starting: int  # ranks that wait for a run, including the founder
    is_cut_off: bool = False  # other validators may be training, and none is connected


class Action(enum.Enum):
    REVOKED = enum.auto()
    JOIN = enum.auto()
    REFUSED = enum.auto()
    AWAIT_OTHERS = enum.auto()  # only rank 0 founds a run
    LISTEN = enum.auto()
    AWAIT_VALIDATOR = enum.auto()
    AWAIT_RANKS = enum.auto()
    FOUND = enum.auto()


class Founding:
    def __init__(self, now: float, rank: int, listen: float) -> None:
        """The founder listens for members of an earlier run for ``listen`` seconds of silence."""
        self._rank = rank
        self._listen = listen
        self._quiet_since = now

    def look(self, now: float, seen: Observation, wanted: int) -> Action:
        if seen.revoked:
            return Action.REVOKED
        if seen.validators:
            self._quiet_since = now
            return Action.JOIN
        if seen.refused and seen.settled:
            return Action.REFUSED
        if self._rank != 0:
            return Action.AWAIT_OTHERS
        if not seen.settled or now - self._quiet_since < self._listen:
            return Action.LISTEN
        if seen.is_cut_off:
            return Action.AWAIT_VALIDATOR
        return Action.FOUND if seen.starting >= wanted else Action.AWAIT_RANKS
