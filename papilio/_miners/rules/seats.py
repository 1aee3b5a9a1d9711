"""What the validators know about each miner, and what they tell each other about their own."""

import dataclasses
from typing import NamedTuple

from papilio._miners.rules.messages import Part, Report
from papilio._miners.rules.standings import ShardRanges, Verdict

LATE = "its update has not arrived in time"
NEWCOMER = "it has not passed its trial yet"
ABSENT = "it is not connected"
INVALID = "it has claimed data that it was not assigned"
STALE = "it has trained on weights that are too old for an audit"
MERGES = "it has not merged the results of the rounds as the job dictates"
UNEVEN = "the steps of its update differ in size, although the data has not run out"
ZERO = "its update is zero"
OUTPACED = "the others have run out of data, and have taken over its share"
SHORT = "its update is too short for an audit"
OVERSIZED = "its update is too large for an audit"
OPPOSED = "its update points against those of the other members"
UNREADABLE = "its home has lost the update"
FAILED = "a replay of its work has given another result"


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
    earliest: int = 0  # the round at whose weights its next update may begin


class Presence(NamedTuple):
    key: int
    serial: int
    process: int
    report: Report


class Attendance(NamedTuple):
    """One home's part of a meeting."""

    present: list[Presence]
    left: list[int]  # keys, like the next two
    ready: list[int]  # their updates have arrived
    on_trial: list[int]  # their trials await a verdict
    verdicts: list[Verdict]
    validator: int = 0  # its own invitation
    ranks: int = 1  # that share the steps of its replays


class Delivery(NamedTuple):
    """An update that has arrived at a home."""

    number: int
    steps: int
    parts: list[Part]
    name: str
    norm: float  # negative if it is not finite
    flaw: str
    rate: float  # bytes per second, at least
    round_trip: float  # seconds, or 0
    cosine: float = 0.0  # with its home's own progress
    rounds: list[int] = []  # whose weights it has used, if the job replays it
    has_full_steps: bool = True  # see Recipe, like the next one
    is_even: bool = True


class Update(NamedTuple):
    """A delivery that counts. Its parts have the samples that the deal allows."""

    home: int
    serial: int
    delivery: Delivery
    weight: int
    shards: ShardRanges

    @property
    def key(self) -> int:
        return self.delivery.parts[0].key

    @property
    def samples(self) -> int:
        return sum(part.samples for part in self.delivery.parts)
