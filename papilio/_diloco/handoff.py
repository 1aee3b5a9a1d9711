"""What the training thread and the rounds' thread tell each other."""

import dataclasses
import enum
import threading
import time

from papilio._diloco.records import Round
from papilio._diloco.shares import ENDLESS


class Waits(enum.IntEnum):
    """Why the training thread does not train."""

    NO = 0
    FOR_DATA = 1
    FOR_END = 2


class Outcome(enum.IntEnum):
    """Why the rounds' thread has returned the group to the training thread."""

    RUNNING = 0
    SAVE = 1
    REGROUP = 2  # a rank returns to the DDP group of its host
    SETTLED = 3  # the outer weights contain all progress
    OUTSIDE = 4  # this rank is no member


@dataclasses.dataclass
class Offer:
    """Describes the progress in the buffer."""

    steps: int = 0
    samples: int = 0
    units: int = 0
    step: int = -1  # the job.step to which the schedule belongs
    schedule: bytes = b""
    due: bool = False  # it starts a round


class Handoff:
    """``changed`` guards the fields and the shares."""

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
        self.used = 0  # units at the front of this member's queue
        self.end = ENDLESS  # of the epoch, in units
        # From the rounds' thread.
        self.usable = 0  # units at the front of the queue
        self.asked = False  # for an offer
        self.in_flight = False  # a round uses the buffer and changes the outer state
        self.rounds: list[Round] = []  # that the training thread has not merged
        self.rejected = False  # the parameters must return to the outer weights
        self.outcome = Outcome.RUNNING
        self.error: BaseException | None = None
        # From both.
        self.stops = False  # a member has ended job.steps()

    @property
    def free(self) -> bool:
        """Whether the training thread may use the buffer and read the outer state."""
        return self.offer is None and not self.in_flight

    def call(self) -> None:
        with self.changed:
            self.calls = True
            self.changed.notify_all()
