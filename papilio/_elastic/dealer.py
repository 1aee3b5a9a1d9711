"""Loads this rank's batch of each round."""

from collections.abc import Collection
from typing import Any

from papilio._membership.membership import Membership
from papilio._replication import turns
from papilio._replication.data import Streamed, copy_of
from papilio._replication.order import Order
from papilio._replication.turns import Task
from papilio._state import rng
from papilio._state.records import Position


class Dealer:
    def __init__(
        self, order: Order, membership: Membership, position: Position, lists_tasks: bool
    ) -> None:
        self.tasks: dict[int, Task] = {}  # of the latest round, by rank
        self._order = order
        self._membership = membership
        self._position = position
        self._lists_tasks = lists_tasks

    def next(self, excluded: Collection[int], accumulate: int) -> tuple[Any, bool] | None:
        """Returns a batch and whether it counts, or None at the end of the epoch."""
        membership, position, source = self._membership, self._position, self._order.source
        self._order.follow(membership.joined)
        self.tasks = {}
        if not membership.joined:
            return source.load(0, 0), False
        if not (position.rounds % accumulate or position.again or source.has(position.cursor)):
            return None
        first, takers = position.cursor, turns.workers(membership.members, excluded)
        items = turns.deal(position, takers, membership.group.miners(), source.unit)
        # An excluded rank needs changing data to show that it has recovered.
        own, stride = items.get(membership.rank, first), len(takers) * source.unit
        batch = (
            self._list_tasks(items, own, stride) if self._lists_tasks else source.load(own, stride)
        )
        return batch, membership.rank in items and source.has(own)

    def _list_tasks(self, items: dict[int, int], own: int, stride: int) -> Any:
        """Returns this rank's batch. A stream can only be read in order."""
        source = self._order.source
        streamed = isinstance(source, Streamed)
        batch = None if streamed else source.load(own, stride)
        for rank, item in items.items():
            if streamed and item == own:
                batch = copy_of(source.load(item, stride))
            if source.has(item):
                samples = source.samples(item, source.load(item, stride) if streamed else batch)
                seed = rng.derive(*self._order.opened, item)
                again = None if streamed else item
                self.tasks[rank] = Task(samples, seed, source.reloader(item), again)
        return batch
