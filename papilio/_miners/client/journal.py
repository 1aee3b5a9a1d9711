"""What a miner notes about the steps of an update, so that a validator can replay and judge it."""

from typing import Any

from papilio._diloco.model import moments
from papilio._diloco.rounds.dealer import batch_size_of
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._job.data.order import Order
from papilio._miners.replay.replayable import generator_id
from papilio._miners.replay.sketches import Sketches
from papilio._miners.rules.recipe import Recipe
from papilio._state.parts import parameters_of


class Journal:
    """The training thread calls it."""

    def __init__(
        self, training: DiLoCoTraining, handoff: Handoff, order: Order, step_size: float
    ) -> None:
        self.items: list[int] = []  # of each step
        self._replica = training.replica
        self._handoff = handoff
        self._step_size = step_size
        self._sketches = Sketches(training.replica.weights.parameters)
        self._recipe = Recipe(batch=batch_size_of(order), generator=generator_id(training.job))
        self.begin()

    def begin(self) -> None:
        """An update begins."""
        optimizers = self._replica.optimizers
        self.items = []
        self._sketches.clear()
        self._steps_before = moments.steps_of(optimizers)
        self._totals = moments.totals_of(optimizers, self._replica.weights.parameters)
        kept = moments.kept_momentum(self._steps_before, self._step_size)
        moments.scale_momentum(optimizers, kept)

    def on_gradients(self, optimizer: Any) -> None:
        self._sketches.record(self._handoff.steps, parameters_of(optimizer))

    def finish(self, host: Host | ShardedHost) -> tuple[Recipe, bytes]:
        """A collective of the host. Returns the sketches too, and begins the next update."""
        sketches = self._sketches.take(self._handoff.steps, host.add_up).tobytes()
        history = (self._steps_before, moments.levels_of(host.add_up(self._totals)))
        _, rows = host.share(" ".join(map(str, self.items)))
        items = [list(map(int, row.split())) for row in rows]
        recipe = self._recipe._replace(items=items, history=history)
        self.begin()
        return recipe, sketches
