"""What a miner notes about the steps of an update, so that a validator can replay and judge it."""

from typing import Any

from papilio._diloco.rounds.dealer import batch_size_of
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._job.data.order import Order
from papilio._miners.replay.sketches import Sketches
from papilio._miners.rules.recipe import Recipe
from papilio._state.parts import parameters_of


class Journal:
    """The training thread calls it."""

    def __init__(self, training: DiLoCoTraining, handoff: Handoff, order: Order) -> None:
        self.items: list[int] = []  # of each step
        self._repeatable = training.repeatable
        self._handoff = handoff
        self._sketches = Sketches(training.replica.weights.parameters)
        self._batch = batch_size_of(order) if order.items_are_samples else 0
        self.begin()

    def begin(self) -> None:
        """An update begins."""
        self.items = []
        self._sketches.clear()
        self._repeatable.begin_update()

    def on_gradients(self, optimizer: Any) -> None:
        self._sketches.record(self._handoff.steps, parameters_of(optimizer))

    def finish(self, host: Host | ShardedHost) -> tuple[Recipe, bytes]:
        """A collective of the host. Returns the sketches too, and begins the next update."""
        sketches = self._sketches.take(self._handoff.steps, host.add_up).tobytes()
        _, rows = host.share(" ".join(map(str, self.items)))
        items = [list(map(int, row.split())) for row in rows]
        self.begin()
        return Recipe(batch=self._batch, items=items), sketches
