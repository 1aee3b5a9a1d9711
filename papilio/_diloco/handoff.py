"""What the training thread and the rounds' thread tell each other."""

import dataclasses
import threading
import time

from papilio._diloco.meeting_rules import Outcome, Status, Waits
from papilio._diloco.records import Round
from papilio._diloco.round_rules import Result
from papilio._diloco.shares import ENDLESS
from papilio._diloco.spans import Spans
from papilio._replication.shard_rules import Places


@dataclasses.dataclass
class Offer:
    """Describes the progress in the buffer."""

    steps: int = 0
    samples: int = 0
    units: int = 0
    step: int = -1  # the job.step to which the schedule belongs
    schedule: bytes = b""
    due: bool = False  # it starts a round
    statistics: bytes = b""  # of the norm layers
    places: Places = dataclasses.field(default_factory=dict)
    replays: bool = False  # there is no progress, because the member audits a miner


class Handoff:
    """``changed`` guards the fields and the shares. Hold it for the transitions below."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        # From the training thread.
        self.steps = self.samples = 0  # of the unsent progress
        self.offer: Offer | None = None
        self.waits = Waits.NO
        self.calls = False  # the members should meet
        self.saves = self.regroups = self.closed = False
        self.seen = time.monotonic()  # between two steps
        self.deals = False  # job.batches() runs
        self.follows = False  # it loads the batches of another rank, and takes no units
        self.used = 0  # units at the front of this member's queue
        self.end = ENDLESS  # of the epoch, in units
        self.by_shard = False
        self.places: Places = {}  # in the shards, of the unsent progress
        self.resets = 0  # how often the progress was discarded
        self.quits = -1  # the step at which the script has left job.steps()
        self.stride = 1  # the units that fill whole steps
        self.replays = False  # the parameters are those of an audit
        # From the rounds' thread.
        self.usable = 0  # units at the front of the queue
        self.yields = False  # this member leaves its shards to others
        self.statistics = b""  # of a member that does much more work
        self.is_told = False  # who has ended job.steps()
        self.asked = False  # for an offer
        self.in_flight = False  # a round uses the buffer and changes the outer state
        self.rounds: list[Round] = []  # that the training thread has not merged
        self.rejected = False  # the parameters must return to the outer weights
        self.outcome = Outcome.RUNNING
        self.error: BaseException | None = None
        self.audited: Spans = []  # the units that an audit may need
        # From the same thread of a miner.
        self.blocked = False  # it cannot take an offer
        self.awaits = False  # the result of its last offer
        self.trial = False  # begins with the next reset
        self.horizon = 0  # the unit up to which the end of the epoch matters
        # From both.
        self.holds = False  # a trial is under way, which takes no results
        self.stops = False  # a member has ended job.steps()

    @property
    def free(self) -> bool:
        """Whether the training thread may use the buffer and read the outer state."""
        return self.offer is None and not self.in_flight

    @property
    def has_unit(self) -> bool:
        return self.used < self.usable and not self.follows

    def call(self) -> None:
        with self.changed:
            self.calls = True
            self.changed.notify_all()

    # The transitions of the training thread.

    def make_offer(self, step: int, schedule: bytes, due: bool, statistics: bytes) -> None:
        counts = (self.steps, self.samples, self.used)
        self.offer = Offer(*counts, step, schedule, due, statistics, self.places)
        self.steps, self.samples, self.places = 0, 0, {}
        self.calls |= due

    def forget_progress(self) -> None:
        self.steps = self.samples = self.used = 0
        self.places, self.resets = {}, self.resets + 1

    # The transitions of the rounds' thread.

    def begin_meeting(self, excluded: bool) -> Status:
        """The training thread may use half of its unused units until the deal is over."""
        self.calls = False
        unsent = self.steps or self.places or self.offer
        if self.by_shard and self.waits == Waits.FOR_DATA and not unsent:
            self.used = 0  # it has closed its shards
        kept = self.used
        takes_none = excluded or self.follows or self.replays
        if self.waits != Waits.FOR_END and not (takes_none or self.by_shard):
            kept += (self.usable - self.used + 1) // 2
        self.usable = kept
        due = bool(self.offer and self.offer.due)
        flags = (self.stops, self.saves, self.regroups, self.deals and not self.follows)
        return Status(due, self.waits, *flags, self.used, kept, self.end, self.quits, self.replays)

    def begin_round(self) -> tuple[Offer, bool]:
        """Returns the offer, and whether it has all progress that this member will make."""
        offer, self.offer, self.in_flight = self.offer, None, True
        self.asked = offer is None  # a late member offers in advance of the next round
        return offer or Offer(replays=self.replays), bool(offer and self.waits and not self.steps)

    def end_round(self, result: Result, rank: int) -> None:
        self.used -= result.units.get(rank, 0)
        self.usable -= result.units.get(rank, 0)
        self.rounds += [result.round] if result.round else []
        self.rejected |= result.rejected
        self.statistics = result.statistics or self.statistics
