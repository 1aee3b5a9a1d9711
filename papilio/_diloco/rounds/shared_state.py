"""The parts of the handoff that concern a member's data and a miner's updates."""

import functools
import threading
from collections.abc import Callable
from typing import Any, TypeVar, cast

from papilio._diloco.rules.shares import ENDLESS
from papilio._diloco.rules.spans import Spans
from papilio._diloco.rules.suspects import Attempt
from papilio._job.data.shard_rules import Places

_Method = TypeVar("_Method", bound=Callable)


def locked(method: _Method) -> _Method:
    """Runs the method under its object's ``changed``, which is reentrant."""

    @functools.wraps(method)
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        with self.changed:
            return method(self, *args, **kwargs)

    return cast(_Method, call)


class DataState:
    """How far this member is in its queue of units."""

    def __init__(self, changed: threading.Condition) -> None:
        self.changed = changed
        self.deals = False  # job.batches() runs
        self.by_shard = False
        self.follows = False  # it loads the batches of another rank, and takes no units
        self.stride = 1  # the units that fill whole steps
        self.used = 0  # units at the front of the queue, like the next one
        self.usable = 0
        self.end = ENDLESS  # of the epoch, in units
        self.horizon = 0  # the unit up to which the end of the epoch matters
        self.places: Places = {}  # in the shards, of the unsent progress
        self.resets = 0  # how often the progress was discarded
        self.yields = False  # this member leaves its shards to others
        self.audited: Spans = []  # the units that an audit may need
        self.attempt: Attempt | None = None
        self.announced: Attempt | None = None  # as the other members know it
        self.is_announcing = False  # the training thread waits for the next meeting

    @property
    def has_unit(self) -> bool:
        return self.used < self.usable and not self.follows

    # The training thread calls these.

    @locked
    def open(self, by_shard: bool, follows: bool, stride: int) -> None:
        self.deals = True
        self.by_shard = by_shard
        self.follows = follows
        self.stride = stride

    @locked
    def end_at(self, unit: int) -> None:
        self.end = unit

    @locked
    def use(self, units: int) -> None:
        """Takes units from the queue. A negative number puts them back."""
        self.used += units

    @locked
    def replace_places(self, places: Places) -> Places:
        """Returns the earlier places."""
        earlier = self.places
        self.places = places
        return earlier

    @locked
    def reset(self) -> None:
        self.used = 0
        self.places = {}
        self.resets += 1

    @locked
    def set_attempt(self, attempt: Attempt | None) -> None:
        self.attempt = attempt

    # The background thread calls these.

    @locked
    def on_announced(self, attempt: Attempt | None) -> None:
        if attempt != self.announced:
            self.announced = attempt
            self.changed.notify_all()

    @locked
    def allow(self, usable: int, yields: bool) -> None:
        self.usable = usable
        self.yields = yields

    @locked
    def commit(self, units: int) -> None:
        self.used -= units
        self.usable -= units

    @locked
    def look_ahead_to(self, unit: int) -> None:
        self.horizon = unit

    @locked
    def retain(self, audited: Spans) -> None:
        self.audited = audited


class MinerState:
    """Whether a miner may send its progress, and whether that is a trial."""

    def __init__(self, changed: threading.Condition) -> None:
        self.changed = changed
        self.blocked = False  # it cannot take an offer
        self.awaits = False  # the result of its last offer
        self.is_full = False  # its update, so that it must not train until it has made an offer
        self.trial_is_next = False  # it begins with the next reset
        self.in_trial = False  # it takes no results meanwhile

    @locked
    def block(self, blocked: bool, awaits: bool, is_full: bool = False) -> None:
        self.blocked = blocked
        self.is_full = is_full
        self.awaits = awaits

    @locked
    def on_new_lease(self, is_trial: bool) -> None:
        """A trial under way lasts until the reset. This rank would otherwise take results that
        the other ranks of its host do not take, but a reset needs equal rounds on all."""
        self.trial_is_next = is_trial

    @locked
    def end_trial(self) -> None:
        self.in_trial = False
        self.trial_is_next = False

    @locked
    def on_reset(self, begins_trial: bool) -> None:
        self.in_trial = begins_trial
