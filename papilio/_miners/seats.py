"""What the validators know about each miner, and what they tell each other about their own."""

import dataclasses
import enum
from typing import NamedTuple

from papilio._diloco.spans import Spans
from papilio._miners.messages import Part, Report

LATE = "its update has not arrived in time"
NEWCOMER = "it has not passed its trial yet"
ABSENT = "it is not connected"
INVALID = "it has claimed data that it was not dealt"
STALE = "it has trained on weights that are too old for an audit"
ZERO = "its update is zero"
OUTPACED = "the others have run out of data, and have taken over its share"
FAILED = "it has failed an audit"
VOID = "its audit is void and pays nothing; the job's training is too random for a verdict"


class Outcome(enum.IntEnum):
    PASSED = 0
    FAILED = 1
    EXCUSED = 2  # it has failed, but so have most miners with this validator
    VOID = 3  # the validator cannot reproduce its own replay
    SHORT = 4  # it has failed or is void, but the update was too short to tell


@dataclasses.dataclass(slots=True)
class Seat:
    """One rank of a miner in one stage. See ``Lease`` for the fields without a comment."""

    serial: int  # of its invitation; negative until a rank that is expected has connected
    process: int
    seen: int  # the round in which a validator last had it
    lease: int
    version: int
    dealt: int
    trial: bool = False
    dry: bool = False
    resolved: int = 0
    round: int = 0
    samples: int = 0
    why: str = ""
    grant: int = 0  # the units that it last asked for
    granted_in: int = -1  # a round
    pace: int = 0  # the units of its last update
    delivered: int = 0  # samples, while the validators wait for it
    benched: bool = False  # it gets no more data in this stage


@dataclasses.dataclass(slots=True)
class Standing:
    """Of one invitation, for as long as the job runs."""

    admitted: bool = False
    strikes: int = 0
    audits: int = 0


class Presence(NamedTuple):
    key: int
    serial: int
    process: int
    report: Report


class Verdict(NamedTuple):
    serial: int
    key: int
    name: str
    trial: bool
    outcome: int
    quotient: float
    verified: int  # samples
    spans: Spans  # the data of work that has failed
    shards: list[tuple[int, int, int, bool]]  # the same: a shard, from, to, and whether it ended
    failed: int  # samples


class Attendance(NamedTuple):
    """One home's part of a meeting."""

    present: list[Presence]
    left: list[int]  # keys, like the next two
    ready: list[int]  # their updates have arrived
    on_trial: list[int]  # their trials await a verdict
    verdicts: list[Verdict]


class Delivery(NamedTuple):
    """An update that has arrived at a home."""

    number: int
    steps: int
    parts: list[Part]
    name: str
    norm: float  # negative if it is not finite
    flaw: str
    rate: float  # bytes per second, or 0 if the upload was too short to tell
    round_trip: float  # seconds, or 0


class Update(NamedTuple):
    """A delivery that counts. Its parts have the samples that the deal allows."""

    home: int
    serial: int
    delivery: Delivery
    weight: int
    shards: list[tuple[int, int, int, bool]]  # as in a verdict

    @property
    def key(self) -> int:
        return self.delivery.parts[0].key

    @property
    def samples(self) -> int:
        return sum(part.samples for part in self.delivery.parts)
