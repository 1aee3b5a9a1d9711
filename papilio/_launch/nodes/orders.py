"""What launchers tell each other about their ranks: each one reports, and the first node orders.

An *attempt* is one start of all ranks.
"""

import enum
from collections.abc import Mapping
from typing import Any, NamedTuple


class Script(enum.IntEnum):
    """What a script has shown of itself. The highest value of any rank applies."""

    PLAIN = 0  # its survivors continue, but a restarted rank cannot join them
    OTHER_BACKEND = 1  # its survivors cannot continue either
    ONE_REPLICA = 2  # it has created a job that needs all ranks, and that keeps its nodes
    RECOVERS = 3  # it has created a job, so single ranks restart


class Exit(NamedTuple):
    status: int | None  # negative for a signal, and None if no launcher has seen it end
    step: int  # the last optimizer step that it began

    @property
    def is_error(self) -> bool:
        return (self.status or 0) > 0


class Attempt(NamedTuple):
    launcher: str  # of the first node; it changes when that node returns
    number: int


class Report(NamedTuple):
    attempt: Attempt
    places: tuple[int, ...]  # as in the order that it follows
    script: Script
    step: int
    lacking_step: int  # the last one whose collectives lacked a rank, or 0
    running: tuple[int, ...]
    exits: Mapping[int, Exit]  # of the ranks that have ended by themselves
    missed: Mapping[int, int] = {}  # the first step that has lacked each rank, of any node
    is_leaving: bool = False  # so the others must not count on this node


class Phase(enum.IntEnum):
    TRAIN = 0
    TERMINATE = 1  # with SIGTERM, on which a script may save
    KILL = 2
    END = 3


class Order(NamedTuple):
    attempt: Attempt
    places: tuple[int, ...]  # of the nodes that take part, in the order of their ranks
    restarts: int  # the limit
    used: int = 0  # of these restarts
    checkpoint: str | None = None  # from which the attempt resumes
    phase: Phase = Phase.TRAIN
    script: Script = Script.PLAIN
    has_trained: bool = False  # in this attempt, so a node that returns cannot join it
    status: int = 0  # at the end
    is_ending: bool = False  # rank 0 has finished, or only one rank is left
    is_leaving: bool = False  # the first node stops at the next checkpoint, after SIGTERM


def _attempt(fields: Any) -> Attempt:
    launcher, number = fields
    return Attempt(str(launcher), int(number))


def _places(fields: Any, count: int) -> tuple[int, ...]:
    return tuple(place for place in range(count) if place == 0 or place in fields)


def parse_report(fields: Any, count: int) -> Report:
    """``count`` is the number of places. Raises the errors that ``messages.decode()`` catches."""
    attempt, places, script, step, lacking_step, running, exits, missed, is_leaving = fields
    return Report(
        _attempt(attempt),
        _places(set(places), count),
        Script(script),
        int(step),
        int(lacking_step),
        tuple(map(int, running)),
        {
            int(rank): Exit(None if status is None else int(status), int(last_step))
            for rank, (status, last_step) in exits.items()
        },
        {int(rank): int(first) for rank, first in missed.items()},
        bool(is_leaving),
    )


def parse_order(fields: Any, count: int) -> Order:
    attempt, places, restarts, used, checkpoint, phase, script, *rest = fields
    has_trained, status, is_ending, is_leaving = rest
    return Order(
        _attempt(attempt),
        _places(set(places), count),
        int(restarts),
        int(used),
        None if checkpoint is None else str(checkpoint),
        Phase(phase),
        Script(script),
        bool(has_trained),
        int(status),
        bool(is_ending),
        bool(is_leaving),
    )
