"""A miner's own rules: which validators it calls, which data it uses, and when it sends."""

import math
import random
from collections.abc import Mapping, Sequence

from papilio._diloco.rules import spans
from papilio._diloco.rules.spans import Spans
from papilio._miners.rules.messages import Claim, Lease, News, Part, Recipe

_ROTATION = 16  # rounds after which a miner without audits changes its home


def ranking(serial: int, weights: Mapping[int, float]) -> list[int]:
    """The validators in the order in which that miner prefers them.

    Each one is the first choice of a share in proportion to its weight, and the loss of a
    validator moves no other validator's miners.
    """

    def distance(rank: int) -> float:
        return -math.log(1 - random.Random(serial << 8 | rank).random()) / weights[rank]

    return sorted(weights, key=distance)


def choose_home(ranks: Sequence[int], news: News, lease: Lease | None) -> int:
    """Changes the home after each audit, and prefers one at which the miner has failed less. A
    faulty validator then costs an honest miner little, and a cheater fails at both."""
    changes = (lease.audits if lease else 0) if news.replays else news.round // _ROTATION
    in_turn = ranks[::-1] if changes % 2 else ranks
    return min(in_turn, key=lease.setbacks.count) if lease else in_turn[0]


class Follower:
    """The state of one rank in one stage."""

    def __init__(self, key: int, openings: int) -> None:
        self.key = key
        self.lease: Lease | None = None
        self.pending: Claim | None = None  # its upload, until that is resolved
        self.asked = False
        self._openings = openings
        self._sent: Spans = []  # units whose update has not counted yet
        self.has_tried = False  # it has sent the trial of this lease
        self._gave_after: int | None = None  # the lease's round when it last gave samples
        self._low = 0  # unused units at which it asks for more
        self._low_for = -1
        self._number = 0

    def on_news(self, news: News) -> bool:
        """Returns whether a round has opened."""
        opened, self._openings = news.openings > self._openings, max(news.openings, self._openings)
        # An upload that is under way answers this round too.
        self.asked |= opened and self.pending is None
        return opened

    def on_lease(self, lease: Lease) -> bool:
        """Returns True if the miner must discard its unsent work."""
        before = self.lease
        if before is not None and lease.version <= before.version:
            return False
        self.lease = lease
        if void := lease.trial if before is None else lease.number != before.number:
            self.pending, self._sent, self.has_tried, self._gave_after = None, [], False, None
        else:
            self._sent = spans.without(self._sent, spans.without(self._sent, lease.spans))
            if self.pending and lease.resolved >= self.pending.number:
                self.pending = None
        return void

    def repeat_trial(self) -> None:
        """Another rank of the host has a new lease, so their validator may never see the trial
        that they have sent. This rank's own lease would then stay as it is."""
        self._sent = []
        self.has_tried = False
        self._gave_after = None

    @property
    def has_unresolved(self) -> bool:
        gave = self.lease is not None and self.lease.round == self._gave_after
        return bool(self.pending or self._sent or gave)

    def awaits(self, round: int) -> bool:
        """Whether the result of its last update is missing. ``round`` is the newest one applied.

        A trial must not wait for an earlier result, because a miner applies none during a trial.
        """
        lease = self.lease
        return bool(self.pending or (lease and not lease.trial and round < lease.round))

    def may_send(self, round: int) -> bool:
        return self.lease is not None and not (self.has_tried or self.awaits(round))

    def unused(self, taken: Spans, end: int) -> Spans:
        if self.lease is None or self.has_tried:
            return []
        return spans.below(spans.without(self.lease.spans, self._sent + taken), end)

    def hunger(self, unused: int, stride: int) -> int:
        """The field of its report. It asks for more when half of what it had is used."""
        if self.lease is None or (self.lease.trial and unused):
            return -1
        if self._low_for != self.lease.dealt:
            self._low_for, self._low = self.lease.dealt, unused // 2
        return self.lease.dealt if unused < max(stride, self._low) else -1

    def part(self, samples: int, used: Spans, places: list[tuple[int, int, bool]]) -> Part:
        """Gives this rank's progress to an update. ``used`` includes the shards that have ended."""
        assert self.lease is not None
        self._sent, self.has_tried, self.asked = self._sent + used, self.lease.trial, False
        self._gave_after = self.lease.round if samples else None
        return Part(self.key, self.lease.number, samples, [] if places else used, places)

    def claim(self, steps: int, trial: bool, parts: list[Part], recipe: Recipe) -> Claim:
        self._number += 1
        self.pending = Claim(self._number, steps, trial, parts, recipe)
        return self.pending
