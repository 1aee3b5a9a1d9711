"""Decides which launcher holds which place. The rules are pure.

Every launcher exchanges messages with the first node, which gives vacant places to spares. If the
first node is lost, the others vote for a spare, whose store becomes the job's. Both decisions need
a quorum, so the smaller side of a split network replaces nobody. Each new holder of a place has a
higher generation, and a launcher that hears of a higher one than its own becomes a spare.
"""

import math
from typing import NamedTuple

from papilio._launch.nodes.messages import MOST_SPARES, Address, Condition, Holder, Message, Vote
from papilio._launch.nodes.orders import Order, Report

NODE_TIMEOUT = 30.0  # seconds
_LONGEST_GAP = 1.0  # seconds between two events; a longer one shows that this process was suspended


class _Heard(NamedTuple):
    at: float
    message: Message


class Places:
    """One launcher's knowledge. ``home`` is the store's address on the command line."""

    def __init__(
        self, name: str, place: int | None, count: int, home: Address, timeout: float
    ) -> None:
        self.name = name
        self.place = place
        self.count = count
        self.condition = Condition.NONE
        self.report: Report | None = None  # on its own ranks
        self.order: Order | None = None  # that it gives as the first node
        self.own_store: Address | None = None  # a spare needs one before it can take a place
        self._home = home
        self._timeout = timeout
        self._holders: dict[int, Holder] = {}
        self._heard: dict[str, _Heard] = {}
        self._alive_at: dict[int, float] = {}  # by place
        self._reporters: set[int] = set()  # the places that have ever reported
        self._spares: tuple[Address, ...] = ()
        self._former_store = home
        self._is_refused = False  # the first node's host answers, but has no store
        self._vote = Vote()
        self._voted_at = -math.inf
        self._quorum_since = 0.0
        self._now = math.inf
        self._awake = 0.0  # the seconds for which this process has run; silence counts in these

    def holder(self, place: int) -> Holder:
        return self._holders.get(place, Holder())

    @property
    def store(self) -> Address:
        """The job's."""
        return self._holders[0].store if 0 in self._holders else self._home

    def _holds_place(self, message: Message) -> bool:
        place = message.place
        return place is not None and message.holders.get(place, Holder()) == self.holder(place)

    def _running(self, share_of_timeout: float = 1.0) -> list[Message]:
        since = self._awake - share_of_timeout * self._timeout
        return [last for at, last in self._heard.values() if at > since and not last.has_left]

    def _latest(self) -> dict[int | None, Message]:
        """By place."""
        heard = sorted(self._heard.values(), key=lambda entry: entry.at)
        return {message.place: message for _, message in heard if self._holds_place(message)}

    def _departed(self) -> set[int | None]:
        """A second launcher that was given the same node rank may leave while the first runs."""
        if not any(message.has_left for _, message in self._heard.values()):
            return set()
        left = {place for place, message in self._latest().items() if message.has_left}
        return left - {message.place for message in self._running() if self._holds_place(message)}

    def has_heard(self, place: int) -> bool:
        return place in self._latest()

    @property
    def misses_first(self) -> bool:
        is_silent = self._awake - self._alive_at.get(0, 0.0) > self._timeout
        return self.place != 0 and (is_silent or 0 in self._departed())

    @property
    def silence(self) -> float:
        """The seconds since any other node was known to run."""
        others = (at for place, at in self._alive_at.items() if place != self.place)
        return self._awake - max(others, default=0.0)

    @property
    def is_over(self) -> bool:
        """Whether the job has ended on the other nodes, well or not."""
        latest = self._latest()
        if any(Condition.FINISHED in message.condition for message in latest.values()):
            return self.place == 0 or self.misses_first
        have_left = any(message.has_left for message in latest.values())
        return have_left and self.silence > self._timeout

    @property
    def is_missed_by_all(self) -> bool:
        """Whether all launchers know that this first node has left."""
        return all(last.misses_first or last.holders != self._holders for last in self._running())

    def conditions(self) -> dict[int, Condition]:
        """Of the places whose launchers run."""
        if self.place != 0:
            first = self._latest().get(0)
            return dict(first.conditions) if first and not self.misses_first else {}
        found = {0: self.condition}
        for message in self._running():
            if message.place is not None and self._holds_place(message):
                found[message.place] = found.get(message.place, Condition.NONE) | message.condition
        return found

    def reports(self) -> dict[int, Report | None]:
        """By place. It is None once that launcher has left, fallen silent or been replaced."""
        found: dict[int, Report | None] = dict.fromkeys(self._reporters)
        running = {message.name for message in self._running()}
        for message in self._latest().values():
            if message.place is not None and message.report and message.name in running:
                found[message.place] = message.report
        return found

    def first_order(self) -> Order | None:
        """The latest one. It outlasts the first node only if that has finished its part."""
        first = self._latest().get(0)
        if first is None or (self.misses_first and Condition.FINISHED not in first.condition):
            return None
        return first.order

    @property
    def have_others_stopped(self) -> bool:
        """Whether no other node is known or suspected to have a running rank."""
        latest = self._latest().values()
        return all(one.has_left or not (one.report and one.report.running) for one in latest)

    @property
    def should_make_way(self) -> bool:
        """Whether this node ends its remaining ranks, so that a spare can run all of them. Nodes
        do so one at a time, and only while another one has the job's state."""
        conditions = self.conditions()
        staying = {p: bits for p, bits in conditions.items() if Condition.LEAVING not in bits}
        failing = [place for place, bits in staying.items() if Condition.OUT_OF_RESTARTS in bits]
        complete = [place for place, bits in staying.items() if Condition.COMPLETE in bits]
        is_settled = len(failing) + len(complete) == self.count
        return bool(self._spares and complete and failing and is_settled) and (
            self.place == max(failing)
        )

    def addresses(self) -> set[Address]:
        """The stores with whose hosts this launcher exchanges messages now."""
        if self.place == 0:  # a predecessor that returns must learn that it has been replaced
            return {self._home, self._former_store} - {self.store}
        others = {self._home, *self._spares} if self.misses_first else set()
        return {self.store, *others} - {self.own_store}

    def message(self, now: float) -> Message:
        is_first = self.place == 0
        return Message(
            self.name,
            now,
            self.place,
            self.condition,
            dict(self._holders),
            self.own_store,
            self._vote,
            self.misses_first,
            None if self.place is None else self.report,
            self._spares if is_first else (),
            self.conditions() if is_first else {},
            self.order if is_first else None,
        )

    def on_failed_call(self, address: Address, is_refused: bool) -> None:
        if address == self.store:
            self._is_refused = is_refused

    def on_message(self, message: Message) -> None:
        known = self._heard.get(message.name)
        if message.name == self.name or (known and message.sent <= known.message.sent):
            return
        seeks_job = self.misses_first or (not self._heard and self.place != 0)
        self._heard[message.name] = _Heard(self._awake, message)
        # A spare may outlive a job, and must not carry its holders into the next start.
        is_first = message.place == 0 and (self.misses_first or self._holds_place(message))
        if self.place is None and is_first and not message.has_left:
            self._holders = {}
        if message.place is not None or seeks_job:
            for place, holder in message.holders.items():
                if holder > self.holder(place):
                    self._install(place, holder)
        if message.place is not None and self._holds_place(message):
            if not (known and known.message.has_left):
                self._alive_at[message.place] = self._awake
            if message.report:
                self._reporters.add(message.place)
            if message.place == 0:
                self._spares = message.spares
                self._is_refused = False

    def _install(self, place: int, holder: Holder) -> None:
        if place == 0:
            self._former_store = self.store
            self._is_refused = False
            self._quorum_since = self._awake
        self._holders[place] = holder
        self._alive_at[place] = self._awake
        if place == self.place:
            self.place = self.report = self.order = None
        if holder.name == self.name and self.place is None:
            self.place = place

    def on_time(self, now: float, date: int) -> None:
        """``date`` is the Unix time. As a generation, it also exceeds those that an earlier first
        node gave out just before its death, and of which this one has not heard."""
        self._awake += min(max(now - self._now, 0.0), _LONGEST_GAP)
        self._now = now
        if self.place == 0:
            self._spares = tuple(self._free_spares().values())[:MOST_SPARES]
        if self.condition >= Condition.LEAVING:
            return
        if self.place == 0:
            self._fill_places(date)
        elif self.misses_first and not self.is_over:
            self._count_votes() if self.place is None else self._cast_vote()

    def _free_spares(self) -> dict[str, Address]:
        taken = {holder.name for holder in self._holders.values()}
        return {
            message.name: message.store
            for message in sorted(self._running(0.5), key=lambda message: message.name)
            if message.place is None and message.store and message.name not in taken
        }

    def _fill_places(self, date: int) -> None:
        departed = self._departed()
        present = {message.place for message in self._running(0.5) if self._holds_place(message)}
        # As among ranks, the half with the first node continues.
        if 2 * len({0} | present | departed) < self.count:
            self._quorum_since = self._awake
            return
        if not self._spares or self.is_over:
            return
        vacant = [p for p in range(1, self.count) if p in departed or self._is_silent(p)]
        for place, (name, store) in zip(vacant, self._free_spares().items(), strict=False):
            self._install(place, Holder(max(self.holder(place).generation + 1, date), name, store))

    def _is_silent(self, place: int) -> bool:
        limit = self._timeout if place in self._alive_at else max(self._timeout, NODE_TIMEOUT)
        return self._awake - max(self._alive_at.get(place, 0.0), self._quorum_since) > limit

    def _cast_vote(self) -> None:
        """A node votes for one spare in each generation, and for another only after that vote has
        expired or won."""
        if (name := min(self._free_spares(), default=None)) is None:
            return
        generation = self._vote.generation
        if name != self._vote.name:
            is_open = generation > self.holder(0).generation
            if is_open and self._awake - self._voted_at < self._timeout:
                return
            generation += 1
        spare = self._heard[name].message
        generation = max(generation, spare.vote.generation, self.holder(0).generation + 1)
        self._vote = Vote(generation, name, spare.sent)
        self._voted_at = self._awake

    def _count_votes(self) -> None:
        votes = {
            message.place: message.vote.generation
            for message in self._running()
            if self._holds_place(message) and message.misses_first
            if message.vote.name == self.name and self._now - message.vote.sent < self._timeout / 2
        }
        generation = max([self._vote.generation, *votes.values()])
        self._vote = Vote(generation)
        # A first node that is merely silent may train on with half of the nodes.
        voters = self.count - (self._is_refused or 0 in self._departed())
        has_won = 2 * list(votes.values()).count(generation) > voters
        if has_won and self.own_store and generation > self.holder(0).generation:
            self._install(0, Holder(generation, self.name, self.own_store))
