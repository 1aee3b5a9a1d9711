"""Keeps a member from applying a gradient that is not finite, which would cost its whole round."""

import math
from typing import Any

from papilio._diloco.model.replica import OuterReplica
from papilio._job.checks.gradients import norm_of_gradients
from papilio._membership.membership import Membership
from papilio._state import finite
from papilio._state.parts import parameters_of


class BadSteps:
    """The ranks of a DDP group have the same gradients, so they decide alike without a collective.
    Those of a divided member might not, so only the round discards their progress."""

    def __init__(self, membership: Membership, replica: OuterReplica) -> None:
        self._membership = membership
        self._replica = replica
        self._in_a_row: dict[int, int] = {}  # by the id of the optimizer
        self._total = 0

    def before_update(self, optimizer: Any, scaler: Any, counts: bool) -> bool:
        """Returns True if the update must be skipped. A GradScaler skips it by itself."""
        if self._replica.is_sharded:
            return False
        may_lower_scale = scaler is not None and scaler.get_scale() > 1
        if may_lower_scale or norm_of_gradients(parameters_of(optimizer)) < math.inf:
            self._in_a_row.pop(id(optimizer), None)
            return False
        finite.reset_ruined_statistics(self._replica.model)
        if counts:
            self._count(optimizer)
        return scaler is None

    def _count(self, optimizer: Any) -> None:
        membership = self._membership
        self._total += 1
        if self._total.bit_count() == 1:
            membership.say(
                f"step {self._replica.step} is skipped, because its gradient has NaN or Inf "
                f"({self._total} so far); check this rank's data"
            )
        in_a_row = self._in_a_row[id(optimizer)] = self._in_a_row.get(id(optimizer), 0) + 1
        if in_a_row < finite.MOST_BAD_STEPS:
            return
        self._in_a_row.clear()
        # The next round replaces weights that are not finite.
        if not finite.first_ruined(dict(self._replica.model.named_parameters())):
            cause = f"the gradients of its last {in_a_row} steps had NaN or Inf"
            raise finite.stopped(membership.rank, self._replica.position, cause)
