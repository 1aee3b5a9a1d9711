"""What the training thread and the rounds' thread tell each other."""

import contextlib
import dataclasses
import threading
import time

from papilio._diloco.records import Round
from papilio._diloco.rounds.shared_state import DataState, MinerState, locked
from papilio._diloco.rules.meeting_rules import Outcome, Status, Waits
from papilio._diloco.rules.round_rules import Result
from papilio._job.data.shard_rules import Places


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
    """The state of the rounds. Both threads read it and its two parts, but only methods change
    them. ``changed`` guards all three and the shares; hold it to combine several calls."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.data = DataState(self.changed)
        self.miner = MinerState(self.changed)
        # From the training thread.
        self.steps = self.samples = 0  # of the unsent progress
        self.offer: Offer | None = None
        self.waits = Waits.NO
        self.saves = self.regroups = self.closed = False
        self.seen = time.monotonic()  # between two steps
        self.quits = -1  # the step at which the script has left job.steps()
        self.replays = False  # the parameters are those of an audit
        self.awaits_audits = False  # it trains no more in this loop, but can still replay
        self.exits = Outcome.RUNNING  # how the script has ended
        self.leaves = False  # after SIGTERM
        # From the background thread.
        self.asked = False  # for an offer
        self.in_flight = False  # a round uses the buffer and changes the outer state
        self.rounds: list[Round] = []  # that the training thread has not merged
        self.rejected = False  # the parameters must return to the outer weights
        self.outcome = Outcome.RUNNING
        self.error: BaseException | None = None
        self._statistics = b""  # of a member that does much more work
        # From both.
        self.calls = False  # the members should meet
        self.stops = False  # a member has ended its loop
        self.finishes = False  # with job.finish(), which ends job.epochs() too
        self.closes = False  # job.batches() ends for all members, after the open audits
        self.may_leave = False  # a meeting has told the others

    @property
    def free(self) -> bool:
        """Whether the training thread may use the buffer and read the outer state."""
        return self.offer is None and not self.in_flight

    @locked
    def call(self) -> None:
        self.calls = True
        self.changed.notify_all()

    @locked
    def stop(self, at_step: int = -1) -> None:
        """Ends the loop. ``at_step`` is given if this member is the first to leave job.steps()."""
        self.quits = self.quits if self.stops else at_step
        self.stops = True

    @locked
    def finish(self) -> None:
        self.finishes = True

    @locked
    def announce_departure(self) -> None:
        self.leaves = True
        self.call()

    @locked
    def close_loop(self, finishes: bool) -> None:
        self.stops = self.closes = True
        self.finishes |= finishes
        self.changed.notify_all()

    @locked
    def set_awaiting_audits(self, awaits: bool) -> None:
        self.awaits_audits = awaits

    @locked
    def want_save(self, saves: bool) -> None:
        self.saves = saves

    @locked
    def reject(self) -> None:
        self.rejected = True
        self.offer = None

    # The training thread calls these.

    def unlock(self) -> None:
        """Ctrl-C can interrupt the lock's own methods, which leaves it with this thread."""
        with contextlib.suppress(RuntimeError):
            while True:
                self.changed.release()

    @locked
    def resume(self) -> None:
        self.outcome = Outcome.RUNNING
        self.seen = time.monotonic()

    @locked
    def exit(self, outcome: Outcome) -> None:
        self.exits = outcome
        self.call()

    @locked
    def close(self) -> None:
        self.closed = True
        self.call()

    @locked
    def count_step(self, samples: int) -> None:
        self.steps += 1
        self.samples += samples

    @locked
    def between_steps(self, regroups: bool) -> None:
        self.seen = time.monotonic()
        self.regroups = regroups

    @locked
    def wait(self, why: Waits) -> None:
        self.waits = why
        if why:
            self.call()

    @locked
    def set_replaying(self, replays: bool) -> None:
        self.replays = replays

    @locked
    def take_results(self) -> tuple[list[Round], bytes]:
        """Returns the new rounds, and any statistics of norm layers that came with them."""
        results = (self.rounds, self._statistics)
        self.rounds = []
        self._statistics = b""
        self.rejected = False
        return results

    @locked
    def make_offer(self, step: int, schedule: bytes, due: bool, statistics: bytes) -> None:
        counts = (self.steps, self.samples, self.data.used)
        self.offer = Offer(*counts, step, schedule, due, statistics, self.data.replace_places({}))
        self.steps = self.samples = 0
        self.calls |= due
        self.changed.notify_all()

    @locked
    def demand_round(self) -> None:
        """Lets a waiting offer start a round, because no new offer can be made before that."""
        if self.offer and not self.offer.due:
            self.offer.due = True
            self.call()

    @locked
    def forget_progress(self) -> None:
        self.steps = self.samples = 0
        self.data.reset()

    # The background thread calls these.

    @locked
    def begin_meeting(self, excluded: bool) -> Status:
        """The training thread may use half of its unused units until the deal is over."""
        data = self.data
        self.calls = False
        unsent = self.steps or data.places or self.offer
        if data.by_shard and self.waits == Waits.FOR_DATA and not unsent:
            data.use(-data.used)  # it has closed its shards
        kept = data.used
        takes_none = excluded or data.follows or self.replays or self.awaits_audits
        if self.waits != Waits.FOR_END and not (takes_none or data.by_shard):
            kept += (data.usable - data.used + 1) // 2
        data.allow(kept, data.yields)
        due = bool(self.offer and self.offer.due)
        flags = (self.stops, self.saves, self.regroups, data.deals and not data.follows)
        queue = (data.used, kept, data.end)
        status = Status(
            due, self.waits, *flags, *queue, self.quits, self.replays, leaves=self.leaves
        )
        return status._replace(exits=self.exits, finishes=self.finishes, closes=self.closes)

    @locked
    def ask(self, asked: bool) -> None:
        self.asked = asked

    @locked
    def take_buffer(self) -> Offer | None:
        """Reserves the buffer until ``release()``, and returns the offer that it holds."""
        offer = self.offer
        self.offer = None
        self.in_flight = True
        return offer

    @locked
    def begin_round(self) -> tuple[Offer, bool]:
        """Returns the offer, and whether it has all progress that this member will make."""
        offer = self.take_buffer()
        self.asked = offer is None  # a late member offers in advance of the next round
        return offer or Offer(replays=self.replays), bool(offer and self.waits and not self.steps)

    @locked
    def end_round(self, result: Result, rank: int) -> None:
        self.data.commit(result.units.get(rank, 0))
        self.add_round(result.round)
        self.rejected |= result.rejected
        self._statistics = result.statistics or self._statistics

    @locked
    def add_round(self, finished: Round | None) -> None:
        self.rounds += [finished] if finished else []

    @locked
    def release(
        self, outcome: Outcome = Outcome.RUNNING, error: BaseException | None = None
    ) -> None:
        self.error = error
        self.outcome = outcome
        self.in_flight = False
        self.changed.notify_all()
