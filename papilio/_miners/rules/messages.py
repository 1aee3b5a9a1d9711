"""What miners and their validators tell each other, and how it is checked on arrival.

A *key* identifies a miner's rank: it is its slot, or else derives from its invitation. Reports and
news describe a whole state, so a lost or repeated one does no harm.
"""

import enum
import functools
import json
import math
import typing
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from papilio._backend.group.untrusted import parse
from papilio._diloco.rules.shares import ENDLESS
from papilio._diloco.rules.spans import Spans
from papilio._miners.rules.recipe import Recipe

PROTOCOL = 7
FIRST_KEY = 1000  # without a slot; each invitation has so many keys
LEAST_STEPS = 8  # of an audited update, because an audit compares consecutive steps
MOST_RANKS = 16  # of a miner without a slot
STARTS = 1 << 16  # numbers of processes that one program uses, as it may begin anew
CHECK = 0  # in place of the number of a process, if it only asks whether it would be admitted
CHECKED = "checked"  # the kind of refusal that says yes
IN_USE = "this invitation is in use on another machine; stop that one, or get a second invitation"
_LARGEST_NUMBER = 1 << 53
_LONGEST_HEAD = 128 << 10  # bytes
_Message = TypeVar("_Message")


class Phase(enum.IntEnum):
    """Each change of it begins a new *stage* of the job."""

    TRAINS = 0
    SETTLED = 1  # an epoch or a loop is over, and the outer weights contain all progress
    ENDED = 2  # the validators wait at the end of a loop


class Report(NamedTuple):
    """From a miner to its home."""

    stage: int = -1  # whose state it has
    waits: int = 0  # a Waits
    unsent: bool = False  # it has progress that is not resolved yet
    hungry: int = -1  # if it runs short of data, the `dealt` of the lease that it has seen
    due: int = -1  # if it wants a round, the openings that it has seen
    stride: int = 1  # units that fill whole steps
    end: int = ENDLESS  # of the epoch, as far as it knows
    loads: bool = False  # it cannot catch up with the rounds


class Lease(NamedTuple):
    """What the validators have decided about one rank of a miner."""

    number: int  # changes when all its unsent work becomes void
    version: int  # grows with any change
    dealt: int  # the version in which it last got or lost units
    spans: Spans
    starts: list[tuple[int, int]]  # the samples that have counted, by shard
    trial: bool
    dry: bool  # there is no more data for it now
    resolved: int  # the number of its last upload that has counted
    round: int  # in which that has counted
    samples: int  # with which it has counted
    why: str  # its last work was discarded
    # These describe its invitation; see Standing.
    admitted: bool = False
    audits: int = 0
    setbacks: list[int] = []
    next_trial: int = 0
    balance: tuple[int, int, int] = (0, 0, 0)  # verified, failed and pending samples
    on_trial: bool = False  # its trial awaits a verdict


class News(NamedTuple):
    """From a home to its miners."""

    stage: int = -1
    round: int = 0  # the newest result
    openings: int = 0  # how often the validators have asked for updates
    phase: int = Phase.SETTLED
    ends: int = 0  # the loops that the job has ended
    settled: tuple[int, int] = (-1, 0)  # the latest such stage, and its round
    admits: bool = False  # miners with a slot may enter the group
    collects: bool = False  # a round is under way
    stops: bool = False
    replays: bool = False
    every: int = 1
    cursor: int = 0  # the first unit that has not counted
    finishes: bool = False  # a validator's script has called job.finish()
    closes: bool = False  # a validator's script has called job.stop()
    drains: bool = False  # only the last audits of the stage remain
    most_steps: int = 0  # of an update
    ranks: int = 1  # of the largest validator


class Part(NamedTuple):
    """The data of one rank in an update. The ranks of a host may share their gradients."""

    key: int
    lease: int
    samples: int
    spans: Spans  # in the order of their use
    places: list[tuple[int, int, bool]]  # a shard, its samples so far, and whether it has ended


class Claim(NamedTuple):
    """Precedes the pieces of an update."""

    number: int
    steps: int  # without steps, there are no pieces
    trial: bool
    parts: list[Part]
    recipe: Recipe


def pack(kind: str, value: Any = None, data: bytes = b"") -> bytes:
    return json.dumps([kind, value], separators=(",", ":")).encode() + b"\n" + data


def unpack(message: bytes) -> tuple[str, Any, bytes]:
    """Raises ValueError."""
    if (end := message.find(b"\n", 0, _LONGEST_HEAD)) >= 0:
        match parse(message[:end]):
            case [str(kind), value]:
                return kind, value, message[end + 1 :]
    raise ValueError("a message is malformed")


def read(kind: type[_Message], value: Any) -> _Message:
    """Converts what JSON has returned. Raises ValueError unless it has that type."""
    return _reader(typing.cast(Any, kind))(value)


def _require(condition: bool, value: Any) -> Any:
    if not condition:
        raise ValueError("a message has a value of the wrong type")
    return value


@functools.cache
def _reader(kind: Any) -> Callable[[Any], Any]:
    if kind is int:
        return lambda one: _require(type(one) is int and -1 <= one < _LARGEST_NUMBER, one)
    if kind is float:
        return lambda one: _require(type(one) is float and math.isfinite(one), one)
    if kind in (bool, str):
        return lambda one: _require(type(one) is kind, one)
    if typing.get_origin(kind) is list:
        item = _reader(typing.get_args(kind)[0])
        return lambda some: [item(one) for one in _require(type(some) is list, some)]
    fields = [*map(_reader, typing.get_args(kind) or typing.get_type_hints(kind).values())]
    make = getattr(kind, "_make", tuple)
    return lambda some: make(
        field(one) for field, one in zip(fields, _require(type(some) is list, some), strict=True)
    )
