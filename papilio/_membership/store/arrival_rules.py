"""Whether the job of a starting rank is running. The rule is pure.

A rank waits for one of two facts: a member sends heartbeats, or every rank has a starting process.
Silence proves neither, so a slow or unreachable job is never taken for one that has ended.
"""

import enum
from typing import NamedTuple

_OBSERVE = 1.0  # seconds that cover several heartbeats of a process that still has this rank
_AFTER_END = 30.0  # seconds in which all ranks of a finished job may still start again


class Observation(NamedTuple):
    """What the store has shown during ``waited`` seconds."""

    waited: float
    all_starting: bool  # every rank has a starting process, and no running job owns the store
    member_beats: int
    own_beats: int  # of another process with this rank
    ended: bool  # a member has reached the end of its script
    node_finished: bool  # this rank was restarted, and all ranks of some node have exited well


class Action(enum.Enum):
    WAIT = enum.auto()
    START = enum.auto()
    JOIN = enum.auto()
    JOIN_ENDED = enum.auto()  # the attempt to rejoin reports how the job has ended
    OCCUPIED = enum.auto()


def decide(seen: Observation) -> Action:
    if seen.all_starting:
        return Action.START
    if seen.member_beats > 0 and seen.waited >= _OBSERVE:
        return Action.OCCUPIED if seen.own_beats > 1 else Action.JOIN
    # The first node keeps its store only briefly after the end, so a restarted rank must not
    # wait for a new start of the job that a finished node rules out.
    if seen.ended and (seen.node_finished or seen.waited > _AFTER_END):
        return Action.JOIN_ENDED
    return Action.WAIT
